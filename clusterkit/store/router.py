"""Sends operations to the members that lead their partitions, many in one message, and again when those change."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from math import inf
from typing import Any, TypeAlias

from clusterkit.core.backoff import Backoff
from clusterkit.errors import ClusterError, NoQuorum
from clusterkit.runtime import Tasks, clock, rng, until
from clusterkit.store.operations import MOVED, SILENT, KeyOperation, Outcome

_MAX_BATCH = 1_000  # operations in one message
_PATIENCE = 0.01  # seconds to wait for an answer before the next message is sent
_FIRST_RETRY, _LAST_RETRY = 0.005, 0.25  # seconds
_HOPS = 4  # members that name another one, before one of them must lead the partition itself
_OPERATION = 96  # bytes beside key and value

_NOBODY: Outcome = (MOVED, None, "", None, None)
_LATE: Outcome = (SILENT, None, "", None, None)

_Waiting: TypeAlias = tuple[KeyOperation, float, "asyncio.Future[Outcome]"]
Work: TypeAlias = Callable[[Sequence[KeyOperation], float], Awaitable[Sequence[Any]]]
"""Does operations within some seconds, and returns their outcomes."""


class Courier:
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

    def do(self, operation: KeyOperation, deadline: float) -> "asyncio.Future[Outcome]":
        """Do an operation. Its outcome is `MOVED` if the member cannot be asked."""
        done: asyncio.Future[Outcome] = self._loop.create_future()
        self._waiting.append((operation, deadline, done))
        if deadline < self._sweep_at:
            self._look_at(deadline)
        if not self._is_sending:
            self._begin_turn()
        return done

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
                done.set_result(_LATE)
        if later := [deadline for _, deadline, done in left if not done.done()]:
            self._look_at(min(later))

    def close(self) -> None:
        """End all operations that wait."""
        if self._timer is not None:
            self._timer.cancel()
        for _, _, done in self._all():
            if not done.done():
                done.set_result(_LATE)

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
            outcomes = [_NOBODY] * len(batch)
        for done, outcome in zip(futures, outcomes, strict=True):
            if not done.done():
                done.set_result(outcome)


class StoreRouter:
    """Does operations, wherever their partitions are led.

    ``claim(name, parts, insist)`` asks a member who leads some partitions, and ``work(name)`` returns what does operations there.
    ``absent(part)`` names the holders of a partition that cannot be reached.
    """

    def __init__(
        self,
        me: str,
        tasks: Tasks,
        limit: int,
        claim: Callable[[str, list[int], bool], Awaitable[list[str]]],
        work: Callable[[str], Work],
        absent: Callable[[int], tuple[str, ...]],
    ) -> None:
        self._me = me
        self._tasks = tasks
        self._limit = limit
        self._claim = claim
        self._work = work
        self._absent = absent
        self._leaders: dict[int, str] = {}
        self._lost: list[int] = []  # partitions without a known leader
        self._finding: dict[int, asyncio.Future[None]] = {}
        self._couriers: dict[str, Courier] = {}
        self._rng = rng(f"store:{me}")

    def send(self, operation: KeyOperation, deadline: float) -> "asyncio.Future[Outcome] | None":
        """Send an operation to the leader of its partition; None if that is not known."""
        name = self._leaders.get(operation.part)
        return None if name is None else (self._couriers.get(name) or self._new_courier(name)).do(operation, deadline)

    def close(self) -> None:
        """End all operations that wait."""
        for courier in self._couriers.values():
            courier.close()

    async def try_again(self, operation: KeyOperation, deadline: float, outcome: Outcome | None) -> Outcome:
        """Do an operation whose leader was not the right one, or is not known. ``outcome`` is that of `send`.

        Raises `NoQuorum` if no majority of the copies has answered by the deadline.
        """
        silent: tuple[str, ...] = ()
        is_sent = outcome is not None
        backoff = Backoff(_FIRST_RETRY, _LAST_RETRY, self._rng)
        with suppress(TimeoutError):
            while outcome is not _LATE:
                if outcome is not None:
                    silent = tuple(outcome[2].split()) or silent
                    self._leaders.pop(operation.part, None)
                    await until(deadline, asyncio.sleep(backoff.next()))
                if operation.part not in self._leaders:
                    await until(deadline, self._find(operation.part))
                outcome = _NOBODY
                if (sent := self.send(operation, deadline)) is not None:
                    is_sent = True
                    outcome = await sent
                    if outcome[0] < MOVED:
                        return outcome
        raise _no_quorum(operation, silent or self._absent(operation.part), is_sent=is_sent)

    async def find(self, parts: Iterable[int]) -> None:
        """Let some partitions have a leader, if a majority of their copies answers."""
        await asyncio.gather(*(self._find(part) for part in parts))

    async def _find(self, part: int) -> None:
        """Learn which member leads a partition, or that none does now. All that is asked at once goes into one message."""
        if (done := self._finding.get(part)) is None:
            done = self._finding[part] = asyncio.get_running_loop().create_future()
            self._lost.append(part)
            if len(self._lost) == 1:
                self._tasks.spawn(self._find_all(), "leaders")
        await asyncio.shield(done)

    async def _find_all(self) -> None:
        parts, self._lost = self._lost, []
        asking = {self._me: parts}
        try:
            for hop in range(2 * _HOPS):
                answers = await asyncio.gather(
                    *(self._claim(name, each, hop >= _HOPS) for name, each in asking.items()), return_exceptions=True
                )
                following: defaultdict[str, list[int]] = defaultdict(list)
                for (name, each), answer in zip(asking.items(), answers, strict=True):
                    if isinstance(answer, list):
                        for part, leader in zip(each, answer, strict=True):
                            if leader == name:
                                self._leaders[part] = name
                            elif leader:
                                following[leader].append(part)
                if not (asking := following):
                    return
        finally:
            for part in parts:
                if not (done := self._finding.pop(part)).done():
                    done.set_result(None)

    def _new_courier(self, name: str) -> Courier:
        courier = self._couriers[name] = Courier(self._work(name), self._tasks, self._limit)
        return courier


def _no_quorum(operation: KeyOperation, silent: tuple[str, ...], *, is_sent: bool) -> NoQuorum:
    who = f"{', '.join(silent)} did not answer" if silent else "their members have no leader yet"
    is_write = operation.kind in ("put", "delete")
    key = operation.key.partition("\0")[2]
    what = (
        "the write may have happened: `retry=error` repeats it without a second version"
        if is_write and is_sent
        else ("nothing was written" if is_write else "try again when they are back")
    )
    return NoQuorum(
        f"no majority of the copies of {key!r:.80} in time: {who}; {what}",
        silent=silent,
        executed="maybe" if is_write and is_sent else "no",
        request=operation.request,
    )
