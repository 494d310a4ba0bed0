"""Keeps the signals that stop a worker of uWSGI away from our threads.

uWSGI's handlers are written in C, and shut Python down in whichever thread they run. Outside the main thread,
that shutdown never ends. The kernel chooses another thread when two signals arrive together, as when a service manager
sends SIGTERM to all processes and the master passes it on. So the background thread blocks these signals, and the
threads that it starts inherit its signal mask.

Child processes would inherit the mask too, and could not be terminated. So a fork unblocks the signals, and so does a
thread that starts a command. If the handler then runs in such a thread, it ends the process without waiting for the
main thread.
"""

import asyncio
import os
import signal
import sys
import threading
from contextlib import suppress
from functools import cache

from clusterkit.base.introspection.interpreter import before_threads_are_joined, run_exit_functions

_STOPPING = frozenset({signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM})
_COMMANDS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn"})  # audit events
_thread = threading.local()


def block_stopping_signals() -> None:
    """Block the signals in this thread. Call it in the background thread of a process of uWSGI."""
    former = frozenset(signal.pthread_sigmask(signal.SIG_BLOCK, _STOPPING))
    if not former >= _STOPPING:  # uWSGI's own threads for requests block all signals
        _install_hooks(former)


@cache
def _install_hooks(former: frozenset[int]) -> None:
    def unblock() -> bool:
        is_ours = signal.pthread_sigmask(signal.SIG_BLOCK, ()) == former | _STOPPING
        if is_ours:
            signal.pthread_sigmask(signal.SIG_SETMASK, former)
        return is_ours

    def before_command(event: str, _: object) -> None:
        if event in _COMMANDS and unblock():
            _thread.has_unblocked = True
            with suppress(RuntimeError):  # no event loop runs in this thread
                asyncio.get_running_loop().call_soon(signal.pthread_sigmask, signal.SIG_BLOCK, _STOPPING)

    os.register_at_fork(after_in_child=unblock)
    sys.addaudithook(before_command)
    with suppress(RuntimeError):  # the process is exiting already
        before_threads_are_joined(_exit_from_thread)


def _exit_from_thread() -> None:
    if getattr(_thread, "has_unblocked", False):
        try:
            run_exit_functions()  # this also closes the nodes
            sys.stdout.flush()
        finally:
            os._exit(0)
