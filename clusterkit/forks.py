"""Separates a forked child from the nodes of its parent.

The child inherits sockets, locks and signal handlers that belong to its parent. Before a fork, running blocking work ends
and signals are blocked. In the child, inherited descriptors are closed, and inherited objects are given up.
"""

import contextlib
import os
import signal
import socket
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Protocol

_PATIENCE = 1.0  # seconds that a fork waits for blocking work, and blocking work for a fork


class HasDescriptor(Protocol):
    """An open file or socket, or the owner of one."""

    def fileno(self) -> int:
        """Return the descriptor; negative when it is closed."""


_held: weakref.WeakSet[HasDescriptor] = weakref.WeakSet()


def keep_from_children(owner: HasDescriptor) -> None:
    """Close a descriptor in every child that this process forks.

    A child that kept it would hold the port after this process was killed, and a connection after this process
    closed it. A child that starts another program closes it anyway.
    """
    _held.add(owner)


class Inherited(Protocol):
    """An object that a forked child has inherited from a node in its parent."""

    def give_up(self) -> None:
        """Become closed without touching anything that the parent uses."""


_inherited: weakref.WeakSet[Inherited] = weakref.WeakSet()


def give_up_in_children(owner: Inherited) -> None:
    """Call ``owner.give_up()`` in every child that this process forks."""
    _inherited.add(owner)


_callbacks: list[Callable[[], object]] = []


def run_in_children(callback: Callable[[], object]) -> None:
    """Call ``callback`` in every child that this process forks, after all nodes of the parent were given up."""
    _callbacks.append(callback)


class _NoFork:
    """Delays a fork until blocking work has ended: the child would inherit locks that nobody releases."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Reset the counters in a forked child."""
        self._news = threading.Condition()
        self._working = 0
        self._forking = 0

    def __enter__(self) -> None:
        with self._news:
            if self._forking:
                self._news.wait_for(lambda: not self._forking, _PATIENCE)
            self._working += 1

    def __exit__(self, *_: object) -> None:
        with self._news:
            self._working -= 1
            if self._forking:
                self._news.notify_all()

    def hold(self) -> None:
        """Wait for running work, and let no other work begin until `go_on`."""
        with self._news:
            self._forking += 1
            self._news.wait_for(lambda: not self._working, _PATIENCE)

    def go_on(self) -> None:
        """Let work begin again."""
        with self._news:
            self._forking = max(0, self._forking - 1)  # a Ctrl-C may have come before `hold`
            self._news.notify_all()


no_fork = _NoFork()
"""``with no_fork:`` around blocking work, in any thread, not nested: a fork waits up to a second for its end."""


class _Blocked(threading.local):
    """The signals that a thread had blocked before it forked, for each thread."""

    signals: Iterable[int] = ()


_blocked = _Blocked()
_ANSWERED_BY_LOOPS = ("asyncio.unix_events", "uvloop.loop")  # the modules of handlers that leave a signal to the loop


def _before_fork() -> None:
    """Wait for blocking work, and block signals until the child is separated: its handlers would stop the parent."""
    _blocked.signals = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    no_fork.hold()


def _in_parent() -> None:
    no_fork.go_on()
    signal.pthread_sigmask(signal.SIG_SETMASK, _blocked.signals)


def _in_child() -> None:
    """Separate a child from the nodes of its parent."""
    if _held:
        _take_signals_back()
    for owner in list(_held):
        with contextlib.suppress(OSError):
            if (descriptor := owner.fileno()) >= 0:
                _let_go(descriptor)
    for each in list(_inherited):
        each.give_up()
    _held.clear()
    _inherited.clear()
    no_fork.forget()
    for callback in _callbacks:
        callback()
    signal.pthread_sigmask(signal.SIG_SETMASK, _blocked.signals)


def _take_signals_back() -> None:
    """Let signals end the child: the loop that handled them is the parent's, and would act on the child's signals."""
    signal.set_wakeup_fd(-1)
    for each in signal.valid_signals():
        if getattr(signal.getsignal(each), "__module__", None) in _ANSWERED_BY_LOOPS:
            signal.signal(each, signal.default_int_handler if each == signal.SIGINT else signal.SIG_DFL)


def _let_go(descriptor: int) -> None:
    """Close an inherited descriptor, and put an unconnected socket in its place.

    The number must stay in use, because the object that owns it will close it once more. The loop is not involved: it
    shares its epoll instance with the parent's.
    """
    os.close(descriptor)
    unconnected = socket.socket().detach()
    if unconnected != descriptor:
        os.dup2(unconnected, descriptor, inheritable=False)
        os.close(unconnected)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)
