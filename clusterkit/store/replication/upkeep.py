"""Keeps the copies of partitions where they should be, lets each partition have a leader, and deletes what has expired."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, now, until
from clusterkit.store.protocol.entries import ReplicaSets
from clusterkit.store.protocol.quorum import has_quorum, judge, name_of, voters_of
from clusterkit.store.protocol.records import unpack_status
from clusterkit.store.protocol.replica import Replica
from clusterkit.store.replication.election import Elections
from clusterkit.store.replication.leadership import Leadership
from clusterkit.store.replication.led import Led
from clusterkit.store.replication.placement import Placement
from clusterkit.store.replication.replicas import Replicas

logger = logging.getLogger("clusterkit.store")

_TICK = 0.5  # seconds between two looks at what expires, and at all partitions while something is left to do
_SELDOM = 10  # ticks between two looks at all partitions when nothing has changed
_PAUSE = 0.02  # seconds between two looks when members change
_SETTLE = 5.0  # seconds for a majority to take a change


class StoreUpkeep:
    """Looks after the partitions of one member. ``ask(holder, method, ...)`` calls a method of another one."""

    def __init__(
        self,
        me: str,
        replicas: Replicas,
        leadership: Leadership,
        elections: Elections,
        placement: Placement,
        ask: Callable[..., Awaitable[Any]],
        tasks: Tasks,
    ) -> None:
        self._me = me
        self._replicas = replicas
        self._leadership = leadership
        self._elections = elections
        self._placement = placement
        self._ask = ask
        self._tasks = tasks
        self._changed = asyncio.Event()
        self._is_over = False
        self._left: dict[int, None] = {}  # partitions that this member led when others took over their copies

    def changed(self) -> None:
        """Look at all partitions again: the members have changed."""
        self._changed.set()

    def end(self) -> None:
        """Look after nothing any more."""
        self._is_over = True

    async def run(self) -> None:
        """Look after all partitions until this is cancelled."""
        ticks = 0
        while not self._is_over:
            if self._changed.is_set() or ticks <= 0:
                self._changed.clear()
                ticks = _SELDOM
                try:
                    if await self._look_at_all():
                        ticks = 1
                except ClusterError as error:
                    logger.warning("the copies of this node could not be looked after: %s", error)
                    ticks = 1
                except Exception:  # they are looked after again at the next tick
                    logger.exception("the copies of this node could not be looked after")
                    ticks = 1
            ticks -= 1
            self._expire()
            with suppress(TimeoutError):
                await until(now() + _TICK, self._changed.wait())
            await asyncio.sleep(_PAUSE)

    async def _look_at_all(self) -> bool:
        """Do what is to be done. Return whether something was, so that more may follow."""
        self._leadership.wake()
        lost = [led for led in self._leadership.led.values() if self._has_lost_majority(led.replica.sets)]
        for led in lost:
            self._leadership.stop(led.part)  # an election goes on with what is left
        orphans = [part for part, replica in self._replicas.copies.items() if self._is_orphan(part, replica)]
        if orphans:
            await self._elections.run(orphans)
        is_moving = await self._move_copies()
        await self._forget_former()
        return await self._give_away() or is_moving or bool(orphans)

    async def _forget_former(self) -> None:
        """Forget copies that others hold, where this member was away when it was told so."""
        left = [part for part in self._left if part not in self._leadership.led]
        self._replicas.release(left)
        for part in left:
            del self._left[part]
        for part, replica in list(self._replicas.copies.items()):
            holders = voters_of(replica.sets)
            if holders and part not in self._leadership.led and all(map(self._placement.is_gone, holders)):
                del self._replicas.copies[part]  # all that took it over are gone: it begins anew
        doubtful: defaultdict[str, list[int]] = defaultdict(list)
        for part, replica in self._replicas.copies.items():
            wanted = self._placement.wanted(part)
            is_former = self._me in voters_of(replica.sets) and self._me not in wanted
            holder = next(filter(self._placement.is_present, wanted), "")
            if is_former and holder and part not in self._leadership.led:
                doubtful[holder].append(part)
        for holder, parts in doubtful.items():
            try:
                answer = await self._ask(holder, "standings", parts)
            except ClusterError:
                continue  # the others are asked all the same, and this one again later
            for part, fields in zip(answer[::2], answer[1::2], strict=True):
                replica, status = self._replicas.replica(part), unpack_status(fields)
                if status.rank > replica.rank and self._me not in voters_of(status.sets):
                    replica.sets = status.sets
                    self._replicas.release([part])
                    replica.clock = replica.clock.merge(status.history)

    def _has_lost_majority(self, sets: ReplicaSets) -> bool:
        """Return whether so many copies are gone for good that no majority can answer any more."""
        gone = {holder for holder in voters_of(sets) if self._placement.is_gone(holder)}
        return bool(gone) and judge(sets, frozenset(), gone).forced

    def _is_orphan(self, part: int, replica: Replica) -> bool:
        """Return whether a partition has no leader, and it is up to this member to lead it."""
        if part in self._leadership.led or self._me not in voters_of(replica.sets):
            return False
        leader = replica.term.leader
        if leader != self._me and self._placement.is_present(leader):
            return False
        return leader == self._me or self._placement.first(voters_of(replica.sets)) == name_of(self._me)

    async def _move_copies(self) -> bool:
        """Let the members hold the copies that should. Return whether some did not."""
        is_complete = True
        moving, spare = [], {}
        for led in self._leadership.led.values():
            wanted, sets = self._placement.wanted(led.part), led.replica.sets
            if sets == (wanted,) or not wanted:
                if not led.followers <= voters_of(sets).keys():
                    spare[led] = (tuple(led.followers),)  # it should have held a copy for a moment
                self._leadership.connect(led, wanted)  # does nothing for those that follow
                continue
            is_complete = False
            if len(sets) > 1:
                moving.append(led)
                continue
            if not self._placement.is_urgent(led.part, sets[0]):
                continue
            self._leadership.connect(led, wanted)
            ready = {self._me, *led.followers}
            if has_quorum((wanted,), ready) and all(
                each in ready for each in wanted if self._placement.is_present(each)
            ):
                self._leadership.move(led, (wanted, *sets), led.replica.clock)
                moving.append(led)
        await self._release(spare)
        if not moving:
            return not is_complete
        former = {led: led.replica.sets for led in moving}
        failed = await self._leadership.settle(moving, now() + _SETTLE)
        moved = [led for led in moving if led.part not in failed and self._leadership.led.get(led.part) is led]
        for led in moved:
            self._leadership.move(led, led.replica.sets[:1], led.replica.clock)
        if moved:
            failed = await self._leadership.settle(moved, now() + _SETTLE)
            await self._release({led: former[led] for led in moved if led.part not in failed})
        return True

    async def _release(self, former: dict[Led, Any]) -> None:
        """Let the members that held copies before forget them."""
        parts: defaultdict[str, list[int]] = defaultdict(list)
        for led, sets in former.items():
            for holder in voters_of(sets):
                if holder not in voters_of(led.replica.sets):
                    if holder in led.followers:
                        self._leadership.follows(led, holder, is_equal=False)
                    parts[holder].append(led.part)
        self._left.update(dict.fromkeys(parts.pop(self._me, ())))
        for holder, each in parts.items():
            with suppress(ClusterError):
                await self._ask(holder, "release", each)

    async def _give_away(self) -> bool:
        """Let the first of the members that hold the copies lead a partition. Return whether there was one to give."""
        parts: defaultdict[str, list[int]] = defaultdict(list)
        for led in self._leadership.led.values():
            first = led.replica.sets[0][0] if len(led.replica.sets) == 1 and led.replica.sets[0] else self._me
            if first in led.followers and self._placement.is_present(first):
                parts[first].append(led.part)
        for holder, each in parts.items():
            with suppress(ClusterError):
                await self._ask(holder, "take_over", *each)
        return bool(parts)

    def _expire(self) -> None:
        """Delete the values whose time is over."""
        time = self._leadership.now()
        expired = []
        for led in self._leadership.led.values():
            if keys := led.replica.expired(time):
                for key in keys:
                    self._leadership.change(led, key, None, expired=True)
                expired.append(led)
        if expired:
            self._tasks.spawn(self._settle(expired), "expired values")

    async def _settle(self, leds: list[Led]) -> None:
        with suppress(ClusterError):
            await self._leadership.settle(leds, now() + _SETTLE)
