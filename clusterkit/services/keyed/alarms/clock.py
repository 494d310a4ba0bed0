"""The clock that wakes this node's keys when an alarm is due, even if their actors are stopped.

The clock keeps the wake-up times of the next minutes, and only a few later ones. A running actor sets its time after
each save. The times of the other keys are found through their notices (`clusterkit.services.keyed.model.notices`), once
a minute and whenever the holders change. A due key is woken again every second until a snapshot with a later time is
saved.

While the notices cannot be listed, because some partition has no quorum, the clock reads this member's replicas.

A key is woken immediately if its alarm is on time. Overdue alarms and repeated attempts go through
`clusterkit.services.keyed.model.backlog`. An alarm is overdue if it was due before this member read it, or rings over 5
s late. All overdue alarms are read before the oldest is started.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple

from clusterkit.errors import ClusterError
from clusterkit.runtime import now, wait_for_event, wall_time
from clusterkit.services.keyed.alarms.listing import AlarmListing, Due
from clusterkit.services.keyed.alarms.setting import REPORT_AFTER
from clusterkit.services.keyed.model.backlog import AlarmBacklog
from clusterkit.services.keyed.model.notices import HORIZON, RECORDED, notice_time
from clusterkit.services.keyed.model.snapshot import Alarm
from clusterkit.services.keyed.placement.owners import ActorOwners
from clusterkit.services.keyed.state.notices import Needed
from clusterkit.services.keyed.state.storage import SnapshotStore

_RETRY = 1.0  # seconds
RECHECK = 60.0  # seconds within which a clock that jumps ahead is noticed, or an alarm that a dying member saved
_LATE = 5.0  # seconds after which an alarm that this clock has been waiting for counts as overdue
FEW = 100  # keys up to which the clock keeps distant times too, so that they ring even if no listing succeeds
BATCH = 256  # snapshots that are read concurrently
_WAKE_BATCH = 25  # overdue keys that are woken in one iteration of the loop


class FailingAlarm(NamedTuple):
    """An alarm that has failed at least `REPORT_AFTER` times, and is still being tried."""

    key: str
    tag: str
    alarm: Alarm


class Sleepers(NamedTuple):
    """The clock's access to the actors."""

    wake: Callable[[str], bool]
    """Makes a key's actor check its alarms. Returns False if the key is blocked after crashes."""
    is_awake: Callable[[str], bool]
    """Returns whether a key's actor has been woken, and has not finished that alarm."""
    rest: Callable[[str], object]
    """Is told that a key's actor has no due alarm left, while the backlog is being worked off."""


class AlarmClock:
    """The next alarms of one class. At most ``limit`` keys work on overdue alarms at a time."""

    def __init__(
        self, store: SnapshotStore, listing: AlarmListing, owners: ActorOwners, sleepers: Sleepers, limit: int
    ) -> None:
        self._store = store
        self._listing = listing
        self._owners = owners
        self._sleepers = sleepers
        self._times: dict[str, float] = {}  # each of these keys has a timer, is in `_unsorted`, or waits in the backlog
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._backlog = AlarmBacklog(limit)
        self._has_work = asyncio.Event()
        self._unsorted: set[str] = set()  # overdue keys that join the backlog when the older ones have been read too
        self._failing: dict[str, list[FailingAlarm]] = {}  # only for keys that have a time
        self._outdated = asyncio.Event()
        self._stale: list[Due] = []  # the notices of the last listing that should be moved or deleted
        self._has_stale = asyncio.Event()
        self._scan_at = now() + RECHECK  # from when a failed listing is made up for by reading the replicas

    def follow(self, key: str, alarms: Mapping[str, Alarm]) -> None:
        """Set the wake-up of a running actor to the earliest of its saved alarms."""
        if not (alarms or key in self._times):
            return
        is_backlogged, at = bool(self._backlog), self._note(key, alarms, time := wall_time())
        if at is not None:
            self._arm(key, max(at, time), time)
        if not is_backlogged:
            return
        if at is not None and at <= time:
            self._backlog.note_running(key, now())
        else:
            self._backlog.remove(key)
            self._sleepers.rest(key)
        self._check_backlog()

    def _note(self, key: str, alarms: Mapping[str, Alarm], time: float) -> float | None:
        """Cancel a key's timer, and record and return its next wake-up time.

        Return None, and forget the key, if it has no alarm, is left to its notice, or belongs to another member.
        """
        if not (self._keeps(key, alarms, time) and self._owners.is_mine(key)):
            self._forget(key)
            return None
        self._cancel(key)
        self._failing.pop(key, None)
        at = inf
        for tag, alarm in alarms.items():
            at = min(at, alarm.wake_time(time))
            if alarm.failures >= REPORT_AFTER:
                self._failing.setdefault(key, []).append(FailingAlarm(key, tag, alarm))
        self._times[key] = at
        return at

    def _keeps(self, key: str, alarms: Mapping[str, Alarm], time: float) -> bool:
        if (first := notice_time(alarms)) is None:
            return False
        is_near = first <= time + HORIZON or any(alarm.is_too_far(time) for alarm in alarms.values())
        return is_near or len(self._times) - (key in self._times) < FEW

    def failing(self) -> Iterator[FailingAlarm]:
        """List the alarms of this node's keys that keep failing, including those of stopped actors."""
        return (alarm for key, alarms in self._failing.items() if self._owners.is_mine(key) for alarm in alarms)

    def _cancel(self, key: str) -> None:
        self._unsorted.discard(key)
        if (timer := self._timers.pop(key, None)) is not None:
            timer.cancel()

    def _forget(self, key: str) -> None:
        self._cancel(key)
        self._times.pop(key, None)
        self._failing.pop(key, None)
        self._backlog.remove(key)
        self._check_backlog()

    # -- waking

    def _arm(self, key: str, at: float, time: float) -> None:
        delay = min(at - time + 0.001, RECHECK)  # loops round to milliseconds
        self._timers[key] = asyncio.get_running_loop().call_later(delay, self._ring, key, at)

    def _ring(self, key: str, at: float) -> None:
        if not self._owners.is_mine(key):
            self._forget(key)
        elif (time := wall_time()) < at:
            self._arm(key, at, time)
        elif time < at + _LATE:
            self._wake(key)
        else:
            self._queue(key, at)

    def _wake(self, key: str) -> None:
        self._timers[key] = asyncio.get_running_loop().call_later(_RETRY, self._ring_again, key)
        if not self._sleepers.wake(key):
            self.note_stopped(key)

    def _ring_again(self, key: str) -> None:
        if self._sleepers.is_awake(key) and self._owners.is_mine(key):
            self._backlog.note_running(key, now())
            self._timers[key] = asyncio.get_running_loop().call_later(_RETRY, self._ring_again, key)
            self._check_backlog()
        else:
            self._queue(key, wall_time())  # at the end, so that keys that cannot start do not keep the others waiting

    def note_stopped(self, key: str) -> None:
        """Free the slot of a key whose actor has stopped or cannot start. If it is still due, it rings again."""
        if self._backlog and key in self._timers:
            self._backlog.remove(key)
            self._check_backlog()

    def _queue(self, key: str, since: float) -> None:
        self._cancel(key)
        self._backlog.add(key, since)
        self._check_backlog()

    def _check_backlog(self) -> None:
        if self._backlog.is_ready:
            self._has_work.set()

    async def work_off_backlog(self) -> None:
        """Wake overdue keys whenever slots are free, until cancelled."""
        while await self._has_work.wait():
            self._has_work.clear()
            for _ in range(_WAKE_BATCH):
                if (key := self._backlog.take(now())) is None:
                    break
                self._wake(key) if self._owners.is_mine(key) else self._forget(key)
            else:
                self._check_backlog()
                await asyncio.sleep(0)

    # -- reading the store

    def reload(self) -> None:
        """Make `run` read the wake-up times from the store again, even for keys whose times are known."""
        self._outdated.set()

    async def run(self) -> None:
        """Keep the times in step with the store, until cancelled."""
        while True:
            is_outdated = await wait_for_event(self._outdated, RECHECK)
            self._outdated.clear()
            await self._listing.keep_trying(partial(self._load, known_too=is_outdated))

    async def _load(self, *, known_too: bool, alone: bool) -> bool:
        """Read the wake-up times of this node's keys that have a notice due in the next minutes.

        Return whether the notices could be listed.
        """
        until = wall_time() + HORIZON
        if (notices := await self._listing.own_notices(until, alone=alone)) is None:
            if now() >= self._scan_at:
                self._scan_at = now() + RECHECK
                await self._scan_replicas()
            return False
        self._scan_at = now() + HORIZON - RECHECK

        def is_expected(key: str) -> bool:
            return self._times.get(key, inf) <= until and key not in self._unsorted

        counts, time = Counter(due.key for due in notices), wall_time()
        overdue = {due.key for due in notices if due.time <= time}
        keys = [key for key in counts if known_too or not is_expected(key)]
        await self.read([key for key in keys if key in overdue])
        await self.read([key for key in keys if key not in overdue])
        self._stale = [due for due in notices if not is_expected(due.key) or counts[due.key] > 1]
        self._has_stale.set()
        return True

    async def _scan_replicas(self) -> None:
        """Take the wake-up times from this member's replicas. An outdated snapshot only wakes its key in vain."""
        async for key, snapshot in self._store.own_snapshots():
            if snapshot.alarms:
                self._note_if_earlier(key, snapshot.alarms)
                self._sort([key])

    async def read(self, keys: Sequence[str], on_repeated: Callable[[], object] | None = None) -> list[Needed]:
        """Read the alarms of ``keys``, and schedule their wake-ups. Return the notices that they need, urgent first.

        An alarm that becomes nearly due while the other keys are read may have no notice yet, so its key is read again.
        ``on_repeated`` is called for each key with a repeating alarm that has fired.
        """
        needed: dict[str, Needed] = {}
        distant: list[tuple[int, str]] = []  # a heap of the times and keys that are left to their notices
        sort_at, horizon = now() + RECHECK, 0.0
        try:
            for start in range(0, len(keys), BATCH):
                batch, horizon = [*keys[start : start + BATCH]], wall_time() + HORIZON
                while distant and distant[0][0] <= horizon:
                    batch.append(heappop(distant)[1])
                for need in filter(None, await asyncio.gather(*(self._read_one(key, on_repeated) for key in batch))):
                    needed[need.key] = need
                    if need.time + 1 > horizon:  # the time of a notice is rounded down
                        heappush(distant, (need.time + 1, need.key))
                if now() >= sort_at:  # waiting for the oldest must not hold up the others forever
                    self._sort(keys)
                    sort_at = now() + _RETRY
        finally:
            self._sort(keys)
        # The clock has the near times already, so their notices can wait.
        return sorted(needed.values(), key=lambda need: (need.time + 1 <= horizon, need.time))

    def _sort(self, keys: Sequence[str]) -> None:
        for key in self._unsorted.intersection(keys):  # the backlog puts them in order
            self._queue(key, self._times[key])

    async def _read_one(self, key: str, on_repeated: Callable[[], object] | None) -> Needed | None:
        try:
            snapshot, _ = await self._store.read(key)
            alarms, recorded = (snapshot.alarms, snapshot.types.get(RECORDED)) if snapshot else ({}, None)
        except ClusterError, ValueError:
            # The actor tries to read it, and reports the error. The fixed `due` keeps its notices from piling up.
            alarms, recorded = {"": Alarm(wall_time(), due=0.0)}, None
        if (first := notice_time(alarms)) is None:
            return None
        if on_repeated is not None and any(alarm.has_repeated for alarm in alarms.values()):
            on_repeated()
        self._note_if_earlier(key, alarms)
        return Needed(key, first, recorded)

    def _note_if_earlier(self, key: str, alarms: Mapping[str, Alarm]) -> None:
        """Record a key's wake-up time from alarms that were read from the store, if it is earlier than the known time.

        A key is never postponed here, because its actor may have saved since the read.
        """
        time = wall_time()
        is_earlier = min(alarm.wake_time(time) for alarm in alarms.values()) < self._times.get(key, inf)
        if is_earlier and self._keeps(key, alarms, time) and (at := self._note(key, alarms, time)) is not None:
            self._unsorted.add(key) if at <= time else self._arm(key, at, time)

    async def tidy(self) -> None:
        """Move or delete the notices that have turned out to be too early, until cancelled."""
        while await self._has_stale.wait():
            self._has_stale.clear()
            while self._stale:
                batch = self._stale[-BATCH:]
                del self._stale[-BATCH:]
                await asyncio.gather(*map(self._move, batch))

    async def _move(self, due: Due) -> None:
        with suppress(ClusterError, ValueError):  # the next listing finds it again
            await self._store.move_notice(due.key, due.time)

    def close(self) -> None:
        """Cancel all wake-ups."""
        for key in list(self._times):
            self._forget(key)
