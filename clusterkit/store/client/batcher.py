"""Takes operations to one leader, many in one message, and gives each outcome to its recipient."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from math import inf
from typing import Any, Protocol, TypeAlias

from clusterkit.runtime import Tasks, clock
from clusterkit.store.protocol.operations import MOVED, SILENT, KeyOperation, Outcome

_MAX_BATCH = 1_000  # operations in one message
_MAX_DELAY = 0.01  # seconds that operations wait for the reply to the previous message
_OPERATION = 96  # bytes besides key and value

NOBODY: Outcome = (MOVED, None, "", None, None)
LATE: Outcome = (SILENT, None, "", None, None)


class Recipient(Protocol):
    """The receiver of an outcome, such as a future."""

    def done(self) -> bool:
        """Return whether it no longer waits."""

    def set_result(self, outcome: Outcome, /) -> None:
        """Take the outcome."""


_Waiting: TypeAlias = tuple[KeyOperation, float, Recipient]
OnOutcomes: TypeAlias = Callable[[Sequence[Any] | None], object]
"""Gets the outcomes of operations, or None if their member did not answer."""
Work: TypeAlias = Callable[[Sequence[KeyOperation], float, OnOutcomes], object]
"""Starts operations, which may take so many seconds."""


class Batcher:
    """The operations for one member. Those that come while a message is in flight share the next one.

    It does not wait long for a reply: a partition without a quorum must not delay the others.
    """

    def __init__(self, work: Work, tasks: Tasks, limit: int) -> None:
        self._work = work
        self._context = tasks.context.copy()  # callbacks must not inherit the deadline of one caller
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._now = clock()
        self._waiting: deque[_Waiting] = deque()
        self._sent: dict[int, list[_Waiting]] = {}  # by the number of the message
        self._number = 0
        self._is_busy = self._is_sending = False
        self._has_company = False  # whether the last message had several operations
        self._impatience: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._sweep_at = inf

    def do(self, operation: KeyOperation, deadline: float, done: Recipient) -> None:
        """Start an operation; ``done`` gets its outcome later. That is `MOVED` if the member cannot be asked."""
        self._waiting.append((operation, deadline, done))
        if deadline < self._sweep_at:
            self._sweep_later(deadline)
        if not self._is_busy:
            self._is_busy = True
            if self._has_company:  # other callers probably continue in this turn of the loop too
                self._loop.call_soon(self._send, context=self._context)
            else:
                self._send()
        elif self._impatience is None and self._number in self._sent:
            self._impatience = self._loop.call_later(_MAX_DELAY, self._send, context=self._context)

    def close(self) -> None:
        """End all operations that wait."""
        for timer in (self._timer, self._impatience):
            if timer is not None:
                timer.cancel()
        for _, _, done in self._all():
            if not done.done():
                done.set_result(LATE)

    def _send(self) -> None:
        if self._impatience is not None:
            self._impatience.cancel()
            self._impatience = None
        batch = self._take()
        self._is_busy = bool(batch)
        if not batch:
            return
        self._has_company = len(batch) > 1
        self._number += 1
        self._sent[self._number] = batch
        if self._waiting:
            self._impatience = self._loop.call_later(_MAX_DELAY, self._send, context=self._context)
        operations, deadlines, _ = zip(*batch, strict=True)
        self._is_sending = True
        try:
            self._work(operations, max(0.001, max(deadlines) - self._now()), partial(self._answered, self._number))
        finally:
            self._is_sending = False

    def _answered(self, number: int, outcomes: Sequence[Any] | None) -> None:
        if self._is_sending:  # a leader that needs nobody else has decided synchronously
            self._loop.call_soon(self._answered, number, outcomes, context=self._context)
            return
        batch = self._sent.pop(number)
        for (_, _, done), outcome in zip(batch, outcomes or [NOBODY] * len(batch), strict=True):
            if not done.done():
                done.set_result(outcome)
        if number == self._number:  # the callers continue first, so that their next operations share the next message
            self._loop.call_soon(self._send, context=self._context)

    def _take(self) -> list[_Waiting]:
        batch: list[_Waiting] = []
        size = 0
        while self._waiting and len(batch) < _MAX_BATCH:
            operation, _, done = self._waiting[0]
            size += _OPERATION + len(operation.key) + len(operation.packed or b"")
            if operation.fence:
                size += len(operation.fence[0].encode())
            if size > self._limit and batch:
                break
            waiting = self._waiting.popleft()
            if not done.done():
                batch.append(waiting)
        return batch

    def _sweep_later(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._sweep_at = self._loop.call_at(deadline, self._sweep, context=self._context), deadline

    def _sweep(self) -> None:
        """End what is late. One timer serves all operations, because most have an outcome long before their deadline."""
        self._timer, self._sweep_at = None, inf
        time = self._loop.time()
        left = [waiting for waiting in self._all() if not waiting[2].done()]
        for _, deadline, done in left:
            if deadline <= time:
                done.set_result(LATE)
        if later := [deadline for _, deadline, done in left if not done.done()]:
            self._sweep_later(min(self._sweep_at, *later))

    def _all(self) -> list[_Waiting]:
        return [*chain.from_iterable(self._sent.values()), *self._waiting]
