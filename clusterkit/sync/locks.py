"""Locks for synchronous code."""

import inspect
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Self, TypeAlias, cast

from clusterkit.errors import UsageError
from clusterkit.services.locks import lock
from clusterkit.services.locks.locks import LockFactory
from clusterkit.services.locks.once import bind_job
from clusterkit.sync.source import Block, Cluster, NodeSource, Wrapper, blocking

Job: TypeAlias = Callable[[], object] | Callable[["Lock"], object]
"""A plain function that takes either no argument or the lock."""

_places: set[tuple[int, int, NodeSource[Any], str]] = (
    set()
)  # process, thread, cluster and name of each lock that is in use


class Locks(Wrapper[LockFactory]):
    """The state of the cluster's locks: ``node.locks`` with blocking methods."""

    list = blocking(LockFactory.list)
    state = blocking(LockFactory.state)
    free = blocking(LockFactory.free)


class Lock(Block[lock.Lock]):
    """One use of a lock: ``with node.lock("invoice:7") as lock``.

    The lease is renewed in the background. If the lock is lost all the same, the block is **not** interrupted, because a
    thread cannot be cancelled: it raises `LockLost` when it ends. Call `check` between steps, and give the lock as
    ``fence`` to the writes that must not come late.
    """

    def __init__(self, source: NodeSource[Any], name: str, make: Callable[[Cluster], lock.Lock]) -> None:
        super().__init__(source, make)
        self.name = name

    def __repr__(self) -> str:
        return f"<sync.Lock {self.name!r}>"

    @property
    def token(self) -> int:
        """The fencing token: a number above the tokens of all earlier holders. A reader has none."""
        return self._current.token

    def check(self) -> None:
        """Raise `LockLost` unless this process still holds the lock now. It does no I/O, and never blocks."""
        self._current.check()

    def __enter__(self) -> Self:
        self._acquire(once=False)
        return self

    def _acquire(self, *, once: bool) -> bool:
        place = os.getpid(), threading.get_ident(), self._source, repr(self.name)
        if place in _places:
            raise UsageError(
                f"this thread already holds lock {self.name!r}, and would wait for itself: pass the lock on, or take"
                " another name"
            )
        if is_held := self._begin(lambda target: target.enter(once=once)):
            self._place = place
            _places.add(place)
        return is_held

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        _places.discard(self._place)
        super().__exit__(kind, error, trace)

    def run_once(self, job: Job) -> bool:
        """Run a job in this thread unless it was done before. For ``once``; not part of the public interface."""
        bound = bind_job(cast("Any", job), cast("Any", self))
        if not self._acquire(once=True):
            return False
        with ExitStack() as stack:
            stack.push(self)
            result = bound()
            if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
                getattr(result, "close", lambda: None)()
                raise UsageError(
                    f"calling the job {self.name!r} has not run it: give a function without async or yield"
                )
            self._source.wait(self._current.finish())
        return True
