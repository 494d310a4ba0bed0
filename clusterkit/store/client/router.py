"""Sends operations to the members that lead their partitions, and again when those change."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from clusterkit.core.backoff import Backoff
from clusterkit.errors import NoQuorum
from clusterkit.runtime import Tasks, rng, until
from clusterkit.store.client.batcher import LATE, NOBODY, Batcher, Recipient, Work
from clusterkit.store.protocol.operations import MOVED, KeyOperation, Outcome

_FIRST_RETRY, _LAST_RETRY = 0.005, 0.25  # seconds
_HOPS = 4  # members that name another one, before one of them must lead the partition itself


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
        self._batchers: dict[str, Batcher] = {}
        self._rng = rng(f"store:{me}")

    def send(self, operation: KeyOperation, deadline: float, recipient: Recipient) -> bool:
        """Send an operation to the leader of its partition; return False if that is not known."""
        if (name := self._leaders.get(operation.part)) is None:
            return False
        (self._batchers.get(name) or self._new_batcher(name)).do(operation, deadline, recipient)
        return True

    def close(self) -> None:
        """End all operations that wait."""
        for batcher in self._batchers.values():
            batcher.close()

    async def try_again(self, operation: KeyOperation, deadline: float, outcome: Outcome | None) -> Outcome:
        """Do an operation whose leader was not the right one, or is not known. ``outcome`` is that of `send`.

        Raises `NoQuorum` if no majority of the copies has answered by the deadline.
        """
        silent: tuple[str, ...] = ()
        is_sent = outcome is not None
        backoff = Backoff(_FIRST_RETRY, _LAST_RETRY, self._rng)
        with suppress(TimeoutError):
            while outcome is not LATE:
                if outcome is not None:
                    silent = tuple(outcome[2].split()) or silent
                    self._leaders.pop(operation.part, None)
                    await until(deadline, asyncio.sleep(backoff.next()))
                if operation.part not in self._leaders:
                    await until(deadline, self._find(operation.part))
                outcome = NOBODY
                if self.send(operation, deadline, sent := asyncio.Future[Outcome]()):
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

    def _new_batcher(self, name: str) -> Batcher:
        batcher = self._batchers[name] = Batcher(self._work(name), self._tasks, self._limit)
        return batcher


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
