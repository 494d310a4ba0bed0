"""The partitions that this member leads: decides their operations, and answers when a majority of the copies has the result.

All operations that arrive while a message to a follower is on its way go into the next one. A read is answered in the same
way, without a change: a majority confirms that this member still leads, so the value that it had at that time was the last.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

from clusterkit.clocks.hybrid import HybridClock
from clusterkit.clocks.vector import VectorClock
from clusterkit.errors import StoreError
from clusterkit.runtime import Tasks, environment
from clusterkit.store.protocol.entries import Change, LogPosition, ReplicaSets, StoreEntry, Term
from clusterkit.store.protocol.fencing import raise_mark
from clusterkit.store.protocol.operations import MOVED, SILENT, KeyOperation, Outcome, decide
from clusterkit.store.protocol.quorum import has_quorum, name_of, voters_of
from clusterkit.store.protocol.records import record_of
from clusterkit.store.protocol.replica import Replica
from clusterkit.store.replication.journal import Journal
from clusterkit.store.replication.led import Led, QuorumGroup
from clusterkit.store.replication.placement import Placement
from clusterkit.store.replication.stream import FollowerStream
from clusterkit.wire.messages import pack

_MAX_GROUPS = 1_000
_PATIENCE = 0.5  # seconds that operations wait for a majority of another partition

T = TypeVar("T")
Decision: TypeAlias = list[Outcome] | StoreError


class Round:
    """Operations that wait for a majority, of the partitions in ``stamps`` with their last changes.

    ``ended`` is called once, when a majority has them all, or at the deadline.
    """

    __slots__ = ("ended", "groups", "is_done", "is_saved", "is_whole", "shape", "stamps", "ticket", "timer")

    timer: asyncio.TimerHandle

    def __init__(self, ticket: int, stamps: dict[Led, int], ended: "Callable[[Round], object]") -> None:
        self.ticket = ticket
        self.stamps = stamps
        self.ended = ended
        self.is_done = False  # a majority has them
        self.is_saved = False  # on the leader's own disk
        self.groups: set[QuorumGroup] = set()  # that have no majority yet
        self.is_whole = True  # this member leads all of the partitions
        self.shape = -1  # of the followers for which the groups were made


class Leadership:
    """All partitions that one member leads. ``ask(holder, method, ...)`` calls a method of another member's `Replicas`."""

    def __init__(
        self,
        me: str,
        journal: Journal,
        placement: Placement,
        tasks: Tasks,
        ask: Callable[..., Awaitable[Any]],
        limit: int,
    ) -> None:
        self.me = me
        self.led: dict[int, Led] = {}
        self.limit = limit
        self._journal = journal
        self._placement = placement
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._ask = ask
        self._clock = HybridClock()
        self._wall_time = environment().wall_time
        self._streams: dict[str, FollowerStream] = {}
        self._rounds: dict[Round, None] = {}
        self._ticket = 0
        self._shape = 0  # changes when a partition gets or loses a follower
        self._groups: dict[tuple[ReplicaSets, frozenset[str]], QuorumGroup] = {}
        self.on_outvoted: Callable[[], object] = lambda: None
        """Called when a partition needs another leader."""
        self.on_settled: Callable[[Led], object] = lambda _: None
        """Called when a majority has another change of a partition."""
        self.on_branch: Callable[[int, ReplicaSets], object] = lambda *_: None
        """Called with a partition that has another branch, and the sets that hold it."""

    # -- what the streams need

    def now(self) -> float:
        """Return the time by which values expire."""
        return self._journal.now()

    def is_reachable(self, name: str) -> bool:
        """Return whether a message to a member would arrive now."""
        return self._placement.is_reachable(name)

    def follows(self, led: Led, holder: str, *, is_equal: bool) -> None:
        """Count a follower from now on, or no longer."""
        led.followers = led.followers | {holder} if is_equal else led.followers - {holder}
        self._regroup(led)

    def can_spare(self, holder: str) -> bool:
        """Return whether followers that are as far as this one, and do not rest, are a majority of each partition."""
        acked = self._streams[holder].acked
        quicker = {name for name, each in self._streams.items() if each.acked >= acked and not each.is_resting}
        quicker.discard(holder)
        return bool(quicker) and all(group.has_quorum(quicker) for group in {led.group for led in self.led.values()})

    def outvoted(self, led: Led, number: int, leader: str) -> None:
        """Stop leading a partition: its copies follow a later leader."""
        led.replica.promise(number, leader)
        self._journal.changed(led.part, led.replica)
        self.stop(led.part)
        self.on_outvoted()

    def met(self, led: Led, sets: ReplicaSets) -> None:
        """Stop leading a partition, and take in another branch of it, which these sets hold."""
        self.stop(led.part)
        self.on_branch(led.part, sets)

    # -- leading

    def lead(self, part: int, replica: Replica, term: Term, tips: dict[str, LogPosition]) -> Led:
        """Begin to lead a partition. ``tips`` are the last changes of the copies that are known."""
        replica.adopt(term)
        self._journal.changed(part, replica)
        led = self.led[part] = Led(part, replica, term)
        self._regroup(led)
        self.connect(led, voters_of(replica.sets), tips)
        return led

    def connect(self, led: Led, holders: Iterable[str], tips: dict[str, LogPosition] | None = None) -> None:
        """Bring the copies of these holders up to date, and let them follow."""
        for holder in holders:
            if holder != self.me and not self._placement.is_gone(holder):
                self._stream(holder).bring_up(led, (tips or {}).get(holder))

    def _stream(self, holder: str) -> FollowerStream:
        if (stream := self._streams.get(holder)) is None:
            stream = self._streams[holder] = FollowerStream(self, holder, partial(self._ask, holder), self._tasks.spawn)
        return stream

    def stop(self, part: int) -> None:
        """Stop leading a partition; its operations that wait fail."""
        if (led := self.led.pop(part, None)) is None:
            return
        for stream in self._streams.values():
            stream.forget(led)
        led.followers = frozenset()
        self._regroup(led)
        self.acknowledged()

    def _regroup(self, led: Led) -> None:
        """Put a partition into the group of those that have the same holders and followers."""
        self._shape += 1
        key = led.replica.sets, led.followers
        if (group := self._groups.get(key)) is None:
            if len(self._groups) == _MAX_GROUPS:
                self._groups.clear()  # of members that are gone
            group = self._groups[key] = QuorumGroup(self.me, *key)
        led.group = group

    def wake(self) -> None:
        """Try again to reach the followers that are behind."""
        for holder, stream in list(self._streams.items()):
            if self._placement.is_gone(holder):
                self._drop(holder, stream)
            elif self.is_reachable(name_of(holder)):
                stream.wake()

    def _drop(self, holder: str, stream: FollowerStream) -> None:
        del self._streams[holder]
        for led in self.led.values():
            stream.forget(led)
            if holder in led.followers:
                self.follows(led, holder, is_equal=False)
        stream.close()

    # -- operations

    async def work(self, operations: Sequence[KeyOperation], deadline: float) -> list[Outcome]:
        """Decide operations in order, and return their outcomes when a majority of the copies has them."""
        done: asyncio.Future[Decision] = self._loop.create_future()
        self.begin(operations, deadline, partial(_give, done))
        if isinstance(answer := await done, StoreError):
            raise answer
        return answer

    def begin(self, operations: Sequence[KeyOperation], deadline: float, answer: Callable[[Decision], object]) -> None:
        """Do what `work` does, and call ``answer`` with the outcomes or the error: many operations need no task.

        A partition without a majority does not delay the others for long: its operations are `SILENT` before the deadline,
        and their caller repeats them.
        """
        outcomes: list[Outcome] = []
        read, touched = dict[Led, None](), dict[Led, None]()
        now, earliest = self._journal.now(), self._clock.tick(self._wall_time())
        for operation in operations:
            led = self.led.get(operation.part)
            if led is None:
                outcomes.append((MOVED, None, "", None, None))
                continue
            touched[led] = None
            stamp = earliest if earliest > led.replica.last.stamp else led.replica.last.stamp + 1
            if operation.fence and (raised := raise_mark(led.replica, *operation.fence, led.term, stamp)):
                self._apply(led, raised, now)
                stamp += 1
            outcome, change = decide(led.replica, operation, led.term, stamp, now)
            outcomes.append(outcome)
            if change is not None:
                self._apply(led, change, now)
            else:
                read[led] = None

        def ended(round_: Round) -> None:
            try:
                failed = self._without_majority(round_)
            except StoreError as error:
                answer(error)
                return
            if failed:
                for place, operation in enumerate(operations):
                    if outcomes[place][0] != MOVED and operation.part in failed:
                        outcomes[place] = SILENT, None, " ".join(failed[operation.part]), None, None
            answer(outcomes)

        if touched:
            self._begin_round(touched, min(deadline, self._loop.time() + _PATIENCE), ended, read)
        else:
            answer(outcomes)

    def change(self, led: Led, key: str, entry: StoreEntry | None, *, expired: bool = False) -> None:
        """Replace what a key has; `settle` waits until a majority has it."""
        stamp = self._clock.tick(self._wall_time(), led.replica.last.stamp)
        self._apply(led, Change(key, entry, led.term, stamp, expired=expired), self._journal.now())

    def move(self, led: Led, sets: ReplicaSets, clock: VectorClock) -> None:
        """Change who holds the copies of a partition; `settle` waits until a majority of all sets has it."""
        stamp = self._clock.tick(self._wall_time(), led.replica.last.stamp)
        self._apply(led, Change("", None, led.term, stamp, sets=sets, clock=clock), self._journal.now())
        self._regroup(led)

    def _apply(self, led: Led, change: Change, now: float) -> None:
        before = led.replica.last.stamp
        led.replica.apply(change)
        self._journal.changed(led.part, led.replica, change.key)
        if led.followers:
            packed = pack(record_of(led.part, before, change, led.term, now))
            for holder in led.followers:
                self._streams[holder].put(led.part, packed)

    async def settle(self, leds: Iterable[Led], deadline: float) -> dict[int, tuple[str, ...]]:
        """Wait until a majority has all changes of some partitions so far, and confirms that this member leads them.

        Return the partitions without one at the deadline, each with the members that did not answer.
        """
        done: asyncio.Future[Round] = self._loop.create_future()
        leds = [*leds]
        self._begin_round(leds, deadline, partial(_give, done), leds)
        return self._without_majority(await done)

    def _begin_round(
        self, leds: Iterable[Led], deadline: float, ended: Callable[[Round], object], unchanged: Iterable[Led]
    ) -> None:
        """Wait for a majority. Followers are asked about ``unchanged`` partitions; a change asks by itself."""
        self._ticket += 1
        round_ = Round(self._ticket, {led: led.replica.last.stamp for led in leds}, ended)
        for led in unchanged:
            for holder in led.followers:
                self._streams[holder].confirm(led)
        self._rounds[round_] = None
        round_.timer = self._loop.call_at(deadline, self._end, round_)
        if (saved := self._journal.saved()) is None:
            round_.is_saved = True
        else:
            saved.add_done_callback(partial(self._saved, round_))
        for stream in self._streams.values():
            stream.ticket = self._ticket
            stream.wake()
        self.acknowledged()

    def _end(self, round_: Round) -> None:
        if round_ in self._rounds:
            del self._rounds[round_]
            round_.timer.cancel()
            round_.ended(round_)

    def _without_majority(self, round_: Round) -> dict[int, tuple[str, ...]]:
        """Return the partitions of a round that ended without a majority, each with the members that did not answer."""
        if (failure := self._journal.failure) is not None:
            raise StoreError(str(failure), reason=failure.reason, executed="maybe")
        if round_.is_done and round_.is_whole and round_.shape == self._shape:
            return {}  # nearly always
        return {
            led.part: self._silent(led, round_)
            for led in round_.stamps
            if not (self._is_led(led) and (round_.is_done or has_quorum(led.replica.sets, self._answered(led, round_))))
        }

    def _saved(self, round_: Round, done: "asyncio.Future[None]") -> None:
        round_.is_saved = not done.cancelled() and done.exception() is None
        if self._journal.failure is not None:
            self._end(round_)
        self.acknowledged()

    def acknowledged(self) -> None:
        """Look whether a majority has what waits."""
        settled = [round_ for round_ in self._rounds if round_.is_saved and self._is_settled(round_)]
        for round_ in settled:
            round_.is_done = True
            for led, stamp in round_.stamps.items():
                if stamp > led.settled and self._is_led(led):  # else nobody has waited for its majority
                    led.settled = stamp
                    self.on_settled(led)
        for round_ in settled:
            self._end(round_)

    def close(self) -> None:
        """Wait for no majority any more."""
        for round_ in self._rounds:
            round_.timer.cancel()
        self._rounds.clear()

    def _is_settled(self, round_: Round) -> bool:
        """Return whether a majority has all of a round. Groups that have one are not looked at again."""
        if round_.shape != self._shape:
            round_.shape = self._shape
            leds = [led for led in round_.stamps if self._is_led(led)]
            round_.is_whole = len(leds) == len(round_.stamps)
            round_.groups = {led.group for led in leds}
        if round_.groups:
            ticket = round_.ticket
            answered = {holder for holder, each in self._streams.items() if each.acked >= ticket}
            round_.groups = {group for group in round_.groups if not group.has_quorum(answered)}
        return not round_.groups

    def _is_led(self, led: Led) -> bool:
        return self.led.get(led.part) is led

    def _answered(self, led: Led, round_: Round) -> set[str]:
        answered = {each for each in led.followers if self._streams[each].acked >= round_.ticket}
        return answered | {self.me} if round_.is_saved else answered

    def _silent(self, led: Led, round_: Round) -> tuple[str, ...]:
        answered = self._answered(led, round_)
        return tuple(name_of(holder) for holder in voters_of(led.replica.sets) if holder not in answered)


def _give(done: "asyncio.Future[T]", value: T) -> None:
    """Wake the task that waits, unless it was cancelled."""
    if not done.done():
        done.set_result(value)
