"""The web server that this process runs in, if any, and whether it lets the background thread run."""

import atexit
import ctypes
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import CodeType
from typing import Any

from clusterkit.base.introspection.frames import caller, running_modules
from clusterkit.base.introspection.heap import keep_forever
from clusterkit.errors import UsageError

_SERVERS = (
    "aiohttp.web.",
    "cheroot.",
    "daphne.",
    "django.core.management.commands.runserver.",
    "django.core.servers.",
    "granian.",
    "gunicorn.",
    "hypercorn.",
    "sanic.",
    "uvicorn.",
    "waitress.",
    "werkzeug.serving.",
)


def runs_web_server(*, inside: CodeType | None = None) -> bool:
    """Return whether a well-known web server is running in this process. Importing one does not count.

    With ``inside``, a server that has called that code does not count either.
    """
    if inside is None and (runs_in_uwsgi() or hasattr(sys.modules.get("mod_wsgi"), "process_group")):
        return True
    return any(f"{module}.".startswith(_SERVERS) for module in running_modules(inside=inside))


def check_threads() -> None:
    """Raise `UsageError` if the background thread cannot run in this process."""
    monkey = sys.modules.get("gevent.monkey")
    patcher = sys.modules.get("eventlet.patcher")
    if (monkey and monkey.is_module_patched("threading")) or (patcher and patcher.is_monkey_patched("thread")):
        raise UsageError(
            "clusterkit.sync needs a real thread, but gevent or eventlet has patched the threading module."
            " Use a worker class with threads or processes"
        )
    if (uwsgi := _uwsgi()) is not None and not uwsgi.has_threads:
        raise UsageError(
            "clusterkit needs a background thread, but this uWSGI runs threads only during a request, so its workers"
            " cannot answer each other. Start uWSGI with --enable-threads, or add `enable-threads = true` to its ini file"
        )


def runs_in_uwsgi() -> bool:
    """Return whether this is a process of uWSGI."""
    return _uwsgi() is not None


def _uwsgi() -> Any:
    """Return the module that uWSGI provides to its applications, or None in any other process."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "has_threads") else None


def may_fork_from_c() -> bool:
    """Return whether this is a process of uWSGI that may fork workers without running Python's fork hooks."""
    uwsgi = _uwsgi()
    if uwsgi is None or "py-call-uwsgi-fork-hooks" in uwsgi.opt:
        return False
    # Without a master, the process that has loaded the application becomes worker 1, and only then forks the others.
    is_first = uwsgi.worker_id() == 1 and not uwsgi.masterpid()
    return bool(uwsgi.worker_id() == 0 or (is_first and not uwsgi.workers()[-1]["pid"]))


def unknown_threads() -> set[int]:
    """Return the ids of the threads that Python does not list: exiting ones, and those of libraries such as numpy."""
    with suppress(OSError):  # only Linux lists them
        running = {int(name) for name in os.listdir("/proc/self/task")}  # noqa: PTH208 - it needs only names
        return running.difference(thread.native_id for thread in threading.enumerate())
    return set()


def wait_for_exiting_threads(foreign: set[int]) -> None:
    """Wait briefly until the only `unknown_threads` are ``foreign``. `Thread.join` returns before a thread is gone."""
    for _ in range(250):  # a library may have started another one
        if unknown_threads() <= foreign:
            return
        time.sleep(0.001)  # noqa: TID251 - no event loop runs, and the system sends no signal for this


def before_forks_from_c(callback: Callable[[], object]) -> None:
    """Call ``callback`` before uWSGI forks. It has no hook for that in Python, so this uses ``pthread_atfork``.

    uWSGI does not reset the global interpreter lock in a worker. If another thread holds or awaits that lock at the
    fork, or holds a lock of SQLite, the worker hangs forever. So ``callback`` must end all threads of the package.
    """

    def prepare() -> None:
        if caller() is None and may_fork_from_c():  # no Python code is forking
            callback()

    libc, handler = ctypes.CDLL(None), ctypes.CFUNCTYPE(None)(prepare)
    keep_forever(handler)  # the C library keeps only its address
    if hasattr(libc, "__register_atfork"):  # glibc has this name, and can remove the handler before Python ends
        libc["__register_atfork"](handler, None, None, handler)
        atexit.register(libc["__cxa_finalize"], handler)
    else:
        libc.pthread_atfork(handler, None, None)
