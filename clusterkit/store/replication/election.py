"""How a member becomes the leader of partitions: a majority of their copies promises to follow it."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from clusterkit.errors import ClusterError, NoSuchServer
from clusterkit.runtime import Tasks, now
from clusterkit.store.protocol.entries import ReplicaSets, StoreEntry, Term
from clusterkit.store.protocol.merging import fitting, meet
from clusterkit.store.protocol.quorum import ElectionResult, judge, name_of, newest, voters_of
from clusterkit.store.protocol.records import unpack_status
from clusterkit.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.store.replication.copying import fetch
from clusterkit.store.replication.leadership import Leadership
from clusterkit.store.replication.led import Led
from clusterkit.store.replication.placement import UNKNOWN, Placement
from clusterkit.store.replication.replicas import Replicas

logger = logging.getLogger("clusterkit.store")

_PATIENCE = 1.0  # seconds to wait for an answer
_LATE = 0.01  # seconds to wait for more answers than needed
_READERS = 8  # partitions that are read from others at once


class Candidate:
    """A partition that this member wants to lead."""

    def __init__(self, part: int, number: int, sets: ReplicaSets) -> None:
        self.part = part
        self.number = number
        self.sets = sets
        self.standings: dict[str, ReplicaStatus] = {}
        self.refused: tuple[int, str] = (0, "")
        """The greatest term that a copy follows instead."""
        self.asked: dict[str, None] = {}
        self.absent: dict[str, None] = {}
        """Members that have no store."""

    def judge(self, placement: Placement) -> ElectionResult:
        """Return whether enough copies have promised to follow this member."""
        gone = {holder for holder in voters_of(self.sets) if holder in self.absent or placement.is_gone(holder)}
        return judge(self.sets, self.standings.keys(), gone)

    def learn(self) -> bool:
        """Take over who holds the copies from the newest one. Return whether others must be asked too."""
        best = newest(self.standings.items())
        known = [status for _, status in best.values()]
        known += [
            each  # a member that gave its copy away knows later holders than an old copy does
            for each in self.standings.values()
            if each.knows and not each.last.stamp and not any(each.clock <= other.history for _, other in best.values())
        ]
        self.sets = tuple(dict.fromkeys(each for status in known for each in status.sets)) or self.sets
        return any(holder not in self.asked for holder in voters_of(self.sets))


class Elections:
    """The elections of one member. ``ask(holder, method, ...)`` calls a method of another member's `Replicas`."""

    def __init__(
        self,
        replicas: Replicas,
        leadership: Leadership,
        placement: Placement,
        tasks: Tasks,
        ask: Callable[..., Awaitable[Any]],
        conflict: Callable[[str, StoreEntry], object],
    ) -> None:
        self._replicas = replicas
        self._leadership = leadership
        self._placement = placement
        self._tasks = tasks
        self._ask = ask
        self._conflict = conflict
        self._running: dict[int, None] = {}
        self._forced = 0  # partitions that went on without a majority, and are not reported yet
        self.branches: dict[int, ReplicaSets] = {}
        """ReplicaSets that hold other branches of partitions, which the next election takes in."""
        self._numbers: dict[int, int] = {}  # of the greatest terms that copies follow instead

    async def run(self, parts: Iterable[int], *, insist: bool = False) -> dict[int, Candidate]:
        """Try to lead some partitions. Return those that this member does not lead then, with what was learned."""
        wanted = [part for part in parts if part not in self._leadership.led and part not in self._running]
        self._running.update(dict.fromkeys(wanted))
        try:
            candidates = {part: self._candidate(part) for part in wanted}
            asking = {part: each for part, each in candidates.items() if self._can_win(each)}
            while asking:
                await self._ask_all(asking, insist=insist)
                asking = {part: each for part, each in asking.items() if each.learn()}
            slots = asyncio.Semaphore(_READERS)
            elected = [each for each in candidates.values() if self._is_elected(each)]
            await asyncio.gather(*(self._begin(each, slots) for each in elected))
            await self._replicas.saved()
            if self._forced:
                logger.warning("%d partitions have lost a majority of their copies: what is left goes on", self._forced)
                self._forced = 0
        finally:
            for part in wanted:
                del self._running[part]
        return {part: each for part, each in candidates.items() if part not in self._leadership.led}

    def _can_win(self, candidate: Candidate) -> bool:
        """Return whether this member holds a copy and reaches enough others. Else their promises would only end another term."""
        holders = voters_of(candidate.sets)
        if self._replicas.me not in holders:
            return False
        reachable = {holder for holder in holders if self._placement.is_reachable(name_of(holder))}
        gone = {holder for holder in holders if self._placement.is_gone(holder)}
        return judge(candidate.sets, reachable, gone).elected

    def _candidate(self, part: int) -> Candidate:
        replica = self._replicas.replica(part)
        number = max(replica.promised[0], self._numbers.pop(part, 0)) + 1
        sets = dict.fromkeys((*replica.sets, *self.branches.pop(part, ())))
        if not sets:
            sets = dict.fromkeys((self._placement.wanted(part), self._placement.founders(part)))
        return Candidate(part, number, tuple(sets))

    def _is_elected(self, candidate: Candidate) -> bool:
        if candidate.refused[0]:
            self._numbers[candidate.part] = candidate.refused[0]
        return self._replicas.me in voters_of(candidate.sets) and candidate.judge(self._placement).elected

    async def _ask_all(self, candidates: dict[int, Candidate], *, insist: bool) -> None:
        """Ask all copies that have not been asked, until there are enough answers for each partition."""
        questions: defaultdict[str, list[int]] = defaultdict(list)
        for part, candidate in candidates.items():
            for holder in voters_of(candidate.sets):
                if holder not in candidate.asked and not self._placement.is_gone(holder):
                    questions[holder] += [part, candidate.number]
                candidate.asked[holder] = None
        asking = {
            self._tasks.spawn(self._ask_one(holder, each, candidates, insist=insist), f"ask {holder}")
            for holder, each in questions.items()
            if self._placement.is_reachable(name_of(holder))
        }
        deadline = now() + _PATIENCE
        while asking and now() < deadline:
            enough = all(each.judge(self._placement).elected for each in candidates.values())
            done, asking = await asyncio.wait(
                asking, timeout=_LATE if enough else deadline - now(), return_when=asyncio.FIRST_COMPLETED
            )
            if enough and not done:
                return

    async def _ask_one(
        self, holder: str, questions: list[int], candidates: dict[int, Candidate], *, insist: bool
    ) -> None:
        try:
            answers = await self._ask(holder, "prepare", questions, insist=insist)
        except NoSuchServer:
            if holder.endswith(UNKNOWN):  # a known one has copies, and only starts
                for part in questions[::2]:
                    candidates[part].absent[holder] = None
            return
        except ClusterError:
            return
        for part, answer in zip(questions[::2], answers, strict=True):
            candidate = candidates[part]
            if len(answer) == 2:
                candidate.refused = max(candidate.refused, (answer[0], answer[1]))
            else:
                candidate.standings[holder] = unpack_status(answer)

    # -- with a majority

    async def _begin(self, candidate: Candidate, slots: asyncio.Semaphore) -> None:
        part, replica = candidate.part, self._replicas.replica(candidate.part)
        ballot = candidate.number, self._replicas.me
        branches = newest(candidate.standings.items())
        own = replica.term.branch
        if own in branches:  # it takes in the others: what only this member has is never replaced
            branches = {own: branches[own], **branches}
        forced = candidate.judge(self._placement).forced
        try:
            async with slots:
                others = await self._read(part, replica, branches)
                await self._replicas.saved()  # the promise too: else this term could begin again after a crash
        except ClusterError as error:
            logger.info("cannot lead partition %d yet: %s", part, error)
            return
        if replica.promised != ballot:
            return  # somebody else was faster
        first = next(iter(branches), "")
        if forced and first:
            self._forced += 1
        is_new = forced or not first
        branch = f"{candidate.number}.{self._replicas.me}" if is_new else first
        sets = (self._placement.wanted(part),) if is_new else candidate.sets
        clock = replica.status.history if is_new else replica.clock
        replica.sets = sets
        tips = {holder: status.last for holder, status in candidate.standings.items()}
        led = self._leadership.lead(part, replica, Term(*ballot, branch), tips)
        for other in others:
            self._take_in(led, other)
            clock = clock.merge(other.status.history)
        if is_new or others:
            self._leadership.move(led, sets, clock)

    def _take_in(self, led: Led, other: Replica) -> None:
        """Merge the copy of another branch into a partition that this member leads."""
        replica = led.replica
        merged = meet(replica.entries, replica.status.history, other.entries, other.status.history)
        for key, entry in merged.items():
            self._leadership.change(led, key, entry and fitting(entry))
            if entry is not None and entry.siblings:
                self._conflict(key, entry)

    async def _read(self, part: int, replica: Replica, branches: dict[str, tuple[str, ReplicaStatus]]) -> list[Replica]:
        """Make this member's copy equal to the newest one of the first branch, and return copies of the others."""
        others = []
        numbered = [*enumerate(branches.values())]
        for number, (holder, status) in reversed(numbered):  # the others first: this member may have one of them
            mine = replica if not number else Replica()
            if status.last != mine.last:
                await self.fetch(part, mine, holder, is_kept=not number)
            if number:
                others.append(mine)
        return others

    async def fetch(self, part: int, replica: Replica, holder: str, *, is_kept: bool = True) -> None:
        """Make a copy equal to that of another member."""

        async def ask(method: str, *args: Any) -> Any:
            return await self._ask(holder, method, *args)

        for key in await fetch(replica, part, ask, self._leadership.now):
            if is_kept:
                self._replicas.changed(part, key)
        if is_kept:
            self._replicas.changed(part)
