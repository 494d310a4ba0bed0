"""Separates a forked child from the nodes of its parent.

The child inherits sockets, locks and signal handlers that belong to its parent. Before a fork, this module waits for
running blocking work, closes the connections to shared SQLite files, and blocks signals. In the child, it closes the
inherited descriptors and marks inherited objects as closed. A fork from C code runs no hooks, so there only the child's
part happens, when the child first calls `notice_fork`.
"""

import contextlib
import os
import select
import signal
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from os import getpid  # by name, so that a test that replaces `os.getpid` closes no sockets
from typing import Protocol

from clusterkit.base.contexts import contextmanager
from clusterkit.base.system.signals import StopHandler
from clusterkit.errors import UsageError

_TIMEOUT = 1.0  # seconds that a fork waits for blocking work
# Seconds that a fork waits if shared files must be closed for it. Blocking work waits as long for a fork.
_LONG_TIMEOUT = 5.0
_BLOCK, _EMPTY_BLOCKS = 256, 16  # the search for descriptors ends after so many blocks of unused numbers

IS_CHILD = threading.Event()
"""Set in a job's process, and in a child of ``start_processes``. There, a `sync.Node` or a back end is a client."""


class HasDescriptor(Protocol):
    """An open file or socket, or the owner of one."""

    def fileno(self) -> int:
        """Return the descriptor; negative when it is closed."""


_held: weakref.WeakSet[HasDescriptor] = weakref.WeakSet()


def keep_from_children(owner: HasDescriptor) -> None:
    """Close a descriptor in every child that this process forks.

    A child that kept it would hold the port open after this process was killed, or a connection after this process
    closed it. A child that executes another program closes it anyway.
    """
    notice_fork()
    _held.add(owner)


class Inherited(Protocol):
    """An object that a forked child has inherited from a node in its parent."""

    def give_up(self) -> None:
        """Mark this object as closed without touching anything that the parent uses."""


_inherited: weakref.WeakSet[Inherited] = weakref.WeakSet()


def give_up_in_children(owner: Inherited) -> None:
    """Call ``owner.give_up()`` in every child that this process forks, and again in their children."""
    notice_fork()
    _inherited.add(owner)


class Reopening(Protocol):
    """The owner of connections that must not be open during a fork. It uses them only inside `no_fork`."""

    def close_for_fork(self) -> None:
        """Close the connections. No thread is inside `no_fork`, and this must not enter it or raise."""

    def reopen(self) -> None:
        """In the parent, reopen what should not wait for its next use. The rules of `close_for_fork` apply."""


_reopening: weakref.WeakKeyDictionary[Reopening, None] = weakref.WeakKeyDictionary()


def close_for_forks(owner: Reopening) -> None:
    """Register ``owner`` to close its connections before every fork, and to reopen them afterwards.

    The connections stay open during a fork if blocking work does not finish in time.
    """
    notice_fork()
    _reopening[owner] = None


def _owners() -> list[Reopening]:
    references = _reopening.keyrefs()  # a copy, since other threads may add some
    return [owner for reference in references if (owner := reference()) is not None]


_callbacks: list[Callable[[], object]] = []


def run_in_children(callback: Callable[[], object], *, closes_files: bool = False) -> None:
    """Call ``callback`` in every child that this process forks, after the parent's nodes are marked as closed.

    A callback with ``closes_files`` runs before the other callbacks, so that those see only the descriptors that the
    child keeps.
    """
    _callbacks.insert(0 if closes_files else len(_callbacks), callback)


class _NoFork:
    """Delays a fork until blocking work has finished, so that the child inherits no lock that is never released."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Reset the counters in a forked child."""
        self._lock = threading.RLock()  # entering the condition itself takes five times as long
        self._condition = threading.Condition(self._lock)
        self._working = 0
        self._forking = 0
        self._has_waited = False  # whether a fork that is under way has already waited in vain

    def __enter__(self) -> None:
        with self._lock:
            if self._forking:
                self._condition.wait_for(lambda: not self._forking, _LONG_TIMEOUT)
            self._working += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            if self._working:  # `forget` may have run inside the block
                self._working -= 1
            if self._forking:
                self._condition.notify_all()

    def hold(self) -> None:
        """Wait for running work, and keep other work from starting until `release`."""
        with self._condition:
            self._forking += 1
            timeout = 0.0 if self._has_waited else _LONG_TIMEOUT if _reopening else _TIMEOUT
            self._has_waited = not self._condition.wait_for(lambda: not self._working, timeout)
            for owner in () if self._has_waited else _owners():  # under the lock, so that no work can begin meanwhile
                owner.close_for_fork()

    def release(self) -> None:
        """Let work begin again."""
        with self._condition:
            self._forking = max(0, self._forking - 1)  # a Ctrl-C may have come before `hold`
            self._has_waited &= self._forking > 0
            self._condition.notify_all()
            for owner in () if self._forking or self._working else _owners():
                owner.reopen()


no_fork = _NoFork()
"""Wrap blocking work in ``with no_fork:``, in any thread but not nested. A fork waits a few seconds at most for it."""


class _Blocked(threading.local):
    """The signals that each thread had blocked before it forked."""

    signals: Iterable[int] | None = None  # None unless this thread is forking with Python's hooks


_blocked = _Blocked()
_ANSWERED_BY_LOOPS = ("asyncio.unix_events", "uvloop.loop")  # modules whose handlers pass a signal to the loop


def _before_fork() -> None:
    """Wait for blocking work, and block signals until the child is separated.

    The handlers that the child inherits would otherwise pass its signals to the parent, and stop the parent.
    """
    notice_fork()
    _blocked.signals = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    no_fork.hold()


def _in_parent() -> None:
    no_fork.release()
    _unblock_signals()


def _in_child() -> None:
    _separate()
    _unblock_signals()


def _unblock_signals() -> None:
    signals, _blocked.signals = _blocked.signals, None
    if signals is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, signals)


_process_id = getpid()  # of the process that the registered objects belong to
_noticing: dict[int, threading.Lock] = {}  # by process id, because an inherited lock may be held


def notice_fork() -> None:
    """Separate this process from its parent now, if it was forked without Python's hooks. It costs one system call."""
    if (process_id := getpid()) != _process_id:
        with _noticing.setdefault(process_id, threading.Lock()):
            if process_id != _process_id:
                _separate()


def _separate() -> None:
    """Separate a forked child from the nodes of its parent.

    The registered objects and callbacks, which this function calls, must not call `notice_fork`.
    """
    global _process_id  # noqa: PLW0603 - it describes the process
    if _held and threading.current_thread() is threading.main_thread():
        _take_signals_back()
    for owner in list(_held):
        with contextlib.suppress(OSError):
            if (descriptor := owner.fileno()) >= 0:
                _replace_descriptor(descriptor)
    for inherited in list(_inherited):
        inherited.give_up()
    _held.clear()
    _reopening.clear()
    no_fork.forget()
    for callback in _callbacks:
        callback()
    _process_id = getpid()


def _take_signals_back() -> None:
    """Restore the default signal handlers. The inherited ones would pass the child's signals to the parent's loop."""
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        handler = signal.getsignal(number)
        if isinstance(handler, StopHandler) or getattr(handler, "__module__", None) in _ANSWERED_BY_LOOPS:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


def _replace_descriptor(descriptor: int) -> None:
    """Close an inherited descriptor, and put an unconnected socket in its place.

    The number must stay in use, because the object that owns it will close it once more. The loop is not involved: it
    shares its epoll instance with the parent's.
    """
    os.close(descriptor)
    unconnected = socket.socket().detach()
    if unconnected != descriptor:
        os.dup2(unconnected, descriptor, inheritable=False)
        os.close(unconnected)


_refusals: list[str] = []


@contextmanager
def refusing_nodes(reason: str) -> Iterator[None]:
    """Let no node or client open during a block, in which a child imports the script of its parent."""
    _refusals.append(reason)
    try:
        yield
    finally:
        _refusals.pop()


def check_may_open() -> None:
    """Raise `UsageError` inside `refusing_nodes`."""
    if _refusals:
        raise UsageError(_refusals[-1])


def open_descriptors() -> list[int]:
    """List the descriptors of this process. Some of them may be closed already."""
    with contextlib.suppress(OSError):
        if (listed := list(map(int, os.listdir("/dev/fd")))) and max(listed) > 2:  # noqa: PTH208 - FreeBSD lists only three
            return listed
    found: list[int] = []
    first = 0
    while first <= max(found, default=0) + _BLOCK * _EMPTY_BLOCKS:  # Linux without /proc
        block, first = range(first, first + _BLOCK), first + _BLOCK
        poll = select.poll()
        for number in block:
            poll.register(number, 0)
        unused = {number for number, event in poll.poll(0) if event & select.POLLNVAL}
        found += (number for number in block if number not in unused)
    return found


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)
