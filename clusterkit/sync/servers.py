"""The web server that this process runs in, if any, and whether it lets the background thread run."""

import os
import sys
from traceback import walk_stack
from typing import Any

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
_UWSGI_FORK_HOOKS = ("py-call-osafterfork", "py-call-fork-hooks", "py-call-uwsgi-fork-hooks")


def runs_web_server() -> bool:
    """Return whether a well-known web server is running in this process. Importing one does not count."""
    if _uwsgi() is not None or hasattr(sys.modules.get("mod_wsgi"), "process_group"):
        return True
    stacks = sys._current_frames().values()  # noqa: SLF001 - documented, despite its name
    modules = {frame.f_globals.get("__name__") for top in stacks for frame, _ in walk_stack(top)}
    return any(f"{module}.".startswith(_SERVERS) for module in modules)


def check_threads() -> None:
    """Raise `UsageError` if a thread that is started now would not keep running."""
    monkey = sys.modules.get("gevent.monkey")
    patcher = sys.modules.get("eventlet.patcher")
    if (monkey and monkey.is_module_patched("threading")) or (patcher and patcher.is_monkey_patched("thread")):
        raise UsageError(
            "clusterkit.sync needs a real thread, but gevent or eventlet has patched the threading module."
            " Use a worker class with threads or processes"
        )
    if (uwsgi := _uwsgi()) is None:
        return
    if not uwsgi.has_threads:
        raise UsageError(
            "clusterkit needs a background thread, but this uWSGI runs threads only during a request, so its workers"
            " cannot answer each other. Start uWSGI with --enable-threads, or add `enable-threads = true` to its ini file"
        )
    if _will_fork(uwsgi) and not any(option in uwsgi.opt for option in _UWSGI_FORK_HOOKS):
        raise UsageError(
            "clusterkit was used while uWSGI loads the application, and the workers that uWSGI forks afterwards would hang."
            " Start uWSGI with --lazy-apps, or move this call into a request or a postfork hook"
        )


def _uwsgi() -> Any:
    """Return the module that uWSGI provides to its applications, or None in any other process."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "has_threads") else None


def _will_fork(uwsgi: Any) -> bool:
    """Return whether this process will fork the workers. uWSGI does that without running Python's fork hooks."""
    master = uwsgi.masterpid()
    return bool(master == os.getpid() if master else uwsgi.worker_id() == 0 and uwsgi.numproc > 1)
