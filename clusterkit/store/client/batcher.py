"""Takes operations to one leader, many in one message, and gives each outcome to its recipient."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import chain
from math import inf
from typing import Any, Protocol, TypeAlias

from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, clock
from clusterkit.store.protocol.operations import MOVED, SILENT, KeyOperation, Outcome

_MAX_BATCH = 1_000  # operations in one message
_PATIENCE = 0.01  # seconds to wait for an answer before the next message is sent
_OPERATION = 96  # bytes beside key and value

NOBODY: Outcome = (MOVED, None, "", None, None)
LATE: Outcome = (SILENT, None, "", None, None)


class Recipient(Protocol):
    """What waits for an outcome, such as a future."""

    def done(self) -> bool:
        """Return whether it waits no more."""

    def set_result(self, outcome: Outcome, /) -> None:
        """Take the outcome."""


_Waiting: TypeAlias = tuple[KeyOperation, float, Recipient]
Work: TypeAlias = Callable[[Sequence[KeyOperation], float], Awaitable[Sequence[Any]]]
"""Does operations within some seconds, and returns their outcomes."""


class Batcher:
    """The operations for one member. Those that come while a message is on its way share the next one.

    It does not wait long for an answer: a partition without a majority must not delay the others.
    """

    def __init__(self, work: Work, tasks: Tasks, limit: int) -> None:
        self._work = work
        self._tasks = tasks
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._now = clock()
        self._waiting: deque[_Waiting] = deque()
        self._sent: dict[int, list[_Waiting]] = {}  # by the turn in which they were sent
        self._turn = 0  # counts the tasks that send, one at a time
        self._is_sending = False
        self._timer: asyncio.TimerHandle | None = None
        self._sweep_at = inf

    def do(self, operation: KeyOperation, deadline: float, done: Recipient) -> None:
        """Do an operation. Its outcome is `MOVED` if the member cannot be asked."""
        self._waiting.append((operation, deadline, done))
        if deadline < self._sweep_at:
            self._look_at(deadline)
        if not self._is_sending:
            self._begin_turn()

    def _look_at(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._sweep_at = self._loop.call_at(deadline, self._sweep), deadline

    def _sweep(self) -> None:
        """End what is late: one timer for all operations, because most have an outcome long before."""
        self._timer, self._sweep_at = None, inf
        time = self._loop.time()
        left = [each for each in self._all() if not each[2].done()]
        for _, deadline, done in left:
            if deadline <= time:
                done.set_result(LATE)
        if later := [deadline for _, deadline, done in left if not done.done()]:
            self._look_at(min(later))

    def close(self) -> None:
        """End all operations that wait."""
        if self._timer is not None:
            self._timer.cancel()
        for _, _, done in self._all():
            if not done.done():
                done.set_result(LATE)

    def _all(self) -> list[_Waiting]:
        return [*chain.from_iterable(self._sent.values()), *self._waiting]

    def _begin_turn(self) -> None:
        self._is_sending = True
        self._turn += 1
        self._tasks.spawn(self._send_all(self._turn), "operations")

    async def _send_all(self, turn: int) -> None:
        """Send one message after the other, until there is none, or until an answer takes long: then another task goes on."""
        while turn == self._turn and (batch := self._take()):
            self._sent[turn] = batch
            late = self._loop.call_later(_PATIENCE, self._begin_turn)
            try:
                await self._send(batch)
            finally:
                late.cancel()
                del self._sent[turn]
            await asyncio.sleep(0)  # the callers that go on now share the next message too
        if turn == self._turn:
            self._is_sending = False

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
            each = self._waiting.popleft()
            if not done.done():
                batch.append(each)
        return batch

    async def _send(self, batch: list[_Waiting]) -> None:
        operations, deadlines, futures = zip(*batch, strict=True)
        try:
            outcomes = await self._work(operations, max(0.001, max(deadlines) - self._now()))
        except ClusterError:
            outcomes = [NOBODY] * len(batch)
        for done, outcome in zip(futures, outcomes, strict=True):
            if not done.done():
                done.set_result(outcome)
