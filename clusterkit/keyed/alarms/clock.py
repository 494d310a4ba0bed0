"""The clock that wakes this node's keys when an alarm is due, even if their actors are stopped.

A running actor sets its own wake-up time after each save. The times of the other keys are read from the store whenever
the holders change. A due key is woken again every second until a snapshot with a later time is saved.

A key is woken immediately if its alarm is on time. Overdue ones and repeated attempts go through `clusterkit.keyed.model.backlog`.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from math import inf
from typing import NamedTuple

from clusterkit.core.backoff import Backoff
from clusterkit.errors import ClusterError
from clusterkit.keyed.alarms.listing import AlarmListing
from clusterkit.keyed.alarms.setting import REPORT_AFTER
from clusterkit.keyed.model.backlog import Backlog
from clusterkit.keyed.model.snapshot import CLOCK_CHECK, Alarm
from clusterkit.keyed.placement.owners import ActorOwners
from clusterkit.keyed.state.storage import SnapshotStore
from clusterkit.runtime import now, rng, wait_for_event, wall_time

logger = logging.getLogger("clusterkit.actors")

_RETRY = 1.0  # seconds
_RECHECK = 60.0  # seconds within which a clock that jumps ahead is noticed, or an alarm that a dying member saved
_LATE = 5.0  # seconds after which an alarm that this clock has been waiting for counts as overdue
_WARN_AFTER = 60.0  # seconds for which the listing has failed
_ALONE_EVERY = 3  # attempts, of which the last does without the holder that lists for all, which may be the obstacle
_BATCH = 256  # snapshots that are read concurrently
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
    """The next alarm of each key of one class. At most ``limit`` keys work on overdue alarms at a time."""

    def __init__(
        self, store: SnapshotStore, listing: AlarmListing, owners: ActorOwners, sleepers: Sleepers, limit: int
    ) -> None:
        self._store = store
        self._listing = listing
        self._owners = owners
        self._sleepers = sleepers
        self._times: dict[str, float] = {}  # each of these keys has a timer, or waits in the backlog
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._backlog = Backlog(limit)
        self._has_work = asyncio.Event()
        self._sorted_at = -inf  # until then the backlog is being read, so its oldest key is not known yet
        self._failing: dict[str, list[FailingAlarm]] = {}  # only for keys that have a time
        self._outdated = asyncio.Event()
        self._has_fired = asyncio.Event()  # whether any repeating alarm is known to have fired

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
        """Cancel a key's timer. Record and return its next time, unless it has no alarm or belongs to another member."""
        if not (alarms and self._owners.is_mine(key)):
            self._forget(key)
            return None
        self._cancel(key)
        self._failing.pop(key, None)
        at = inf
        for tag, alarm in alarms.items():
            at = min(at, alarm.wake_time(time))
            if alarm.failures >= REPORT_AFTER:
                self._failing.setdefault(key, []).append(FailingAlarm(key, tag, alarm))
            if alarm.period and (alarm.has_fired or alarm.failures):
                self._has_fired.set()
        self._times[key] = at
        return at

    def failing(self) -> Iterator[FailingAlarm]:
        """List the alarms of this node's keys that keep failing, including those of stopped actors."""
        return (alarm for key, alarms in self._failing.items() if self._owners.is_mine(key) for alarm in alarms)

    def _cancel(self, key: str) -> None:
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
        delay = min(at - time + 0.001, _RECHECK)  # loops round to milliseconds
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
                if now() < self._sorted_at or (key := self._backlog.take(now())) is None:
                    break
                self._wake(key) if self._owners.is_mine(key) else self._forget(key)
            else:
                self._check_backlog()
                await asyncio.sleep(0)

    async def watch_wall_clock(self) -> None:
        """Read the alarms again when the clock is set back, because repeating ones may be too far away then."""
        await self._has_fired.wait()
        offset = wall_time() - now()
        while True:
            await asyncio.sleep(CLOCK_CHECK)
            present = wall_time() - now()
            if is_set_back := present < offset - CLOCK_CHECK / 2:
                self.reload()
            offset = present if is_set_back else max(offset, present)

    # -- reading the store

    def reload(self) -> None:
        """Read all times from the store again."""
        self._outdated.set()

    async def run(self) -> None:
        """Keep the times in step with the store, until cancelled."""
        while True:
            is_outdated = await wait_for_event(self._outdated, _RECHECK)
            self._outdated.clear()
            delays, failures, warn_at = None, 0, inf
            while not await self._load(known_too=is_outdated, alone=failures % _ALONE_EVERY == _ALONE_EVERY - 1):
                failures += self._store.is_used
                if failures == 1:
                    warn_at = now() + _WARN_AFTER
                elif now() >= warn_at:
                    logger.warning(
                        "the alarms of %s cannot be read from the store, and may be late", self._owners.server
                    )
                    warn_at = inf
                if failures and self._listing.is_shared:  # the holders must not all list alone at the same moment
                    delays = delays or Backoff(2 * _RETRY, len(self._owners.holders) * _RETRY / 4, rng("alarms"))
                await asyncio.sleep(_RETRY + (delays.next() if delays else 0.0))  # until there is a majority

    async def _load(self, *, known_too: bool, alone: bool) -> bool:
        """Read the times of this node's keys, and return whether that succeeded."""
        if not self._store.is_used or (keys := await self._listing.own_keys(alone=alone)) is None:
            return False
        keys = [key for key in keys if known_too or key not in self._times]
        if not self._backlog:
            self._sorted_at = now() + _RECHECK
        try:
            for start in range(0, len(keys), _BATCH):
                await asyncio.gather(*map(self._load_one, keys[start : start + _BATCH]))
        finally:
            self._sorted_at = -inf
            self._check_backlog()
        return True

    async def _load_one(self, key: str) -> None:
        try:
            snapshot, _ = await self._store.read(key)
            alarms = snapshot.alarms if snapshot else {}
        except (ClusterError, ValueError):
            alarms = {"": Alarm(wall_time())}  # the actor tries to read it, and reports the error
        time = wall_time()
        if min((alarm.wake_time(time) for alarm in alarms.values()), default=inf) >= self._times.get(key, inf):
            return  # never postpone it: the actor may have saved during the read
        if (at := self._note(key, alarms, time)) is not None:
            self._queue(key, at) if at <= time else self._arm(key, at, time)

    def close(self) -> None:
        """Cancel all wake-ups."""
        for key in list(self._times):
            self._forget(key)
