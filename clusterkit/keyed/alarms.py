"""The alarms of one actor, and the clock that wakes this node's keys when an alarm is due, even if they are stopped.

A running actor sets its own wake-up time after each save. The times of the other keys are read from the store whenever
the holders change. A due key is woken again every second until a snapshot with a later time is saved.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from math import inf, remainder
from typing import NamedTuple

from clusterkit.actors.alarms import AlarmDue
from clusterkit.actors.gen_server import GenServer
from clusterkit.actors.signals import AlarmInfo, TimerFired
from clusterkit.core.backoff import Backoff
from clusterkit.errors import ClusterError, ConfigError, UsageError
from clusterkit.keyed.alarm_listing import AlarmListing
from clusterkit.keyed.owners import ActorOwners
from clusterkit.keyed.snapshot import LAST_TIME, Alarm, first_due, unix_time
from clusterkit.keyed.storage import SnapshotStore
from clusterkit.runtime import now, rng, wait_for_event, wall_time

logger = logging.getLogger("clusterkit.actors")

REPORT_AFTER = 10
"""The number of failures after which an alarm is reported."""
_RETRY = 1.0  # seconds
_RECHECK = 60.0  # seconds within which a clock jump is noticed, or an alarm that a dying member saved
_WARN_AFTER = 60.0  # seconds for which the listing has failed
_ALONE_EVERY = 3  # attempts, of which the last does without the holder that lists for all, which may be the obstacle
_SAME_TIME = 0.001  # seconds
_BATCH = 256  # snapshots that are read concurrently


class FailingAlarm(NamedTuple):
    """An alarm that has failed at least `REPORT_AFTER` times, and is still being tried."""

    key: str
    tag: str
    alarm: Alarm


def check_alarm(cls: type[GenServer], tag: str) -> None:
    """Raise an error unless an actor of class ``cls`` can receive an alarm with this tag."""
    if not isinstance(tag, str):
        raise ConfigError(f"the tag of an alarm must be a str, not {tag!r:.80}")
    if tag not in cls.__alarms__ and cls.handle_info is GenServer.handle_info:
        raise UsageError(
            f"{cls.__name__} needs a method handle_info to receive TimerFired({tag!r}), or an @alarm method for that tag"
        )


def alarm_signal(cls: type[GenServer], tag: str) -> AlarmDue | TimerFired:
    """Return the signal that takes an alarm to its handler."""
    return AlarmDue(cls.__alarms__[tag]) if tag in cls.__alarms__ else TimerFired(tag)


def set_alarm(alarms: dict[str, Alarm], tag: str, when: datetime | timedelta | float, period: float | None) -> None:
    """Set an alarm. One that already repeats with the same period keeps its time, unless ``when`` is a time out of step."""
    former, at = alarms.get(tag), unix_time(when, wall_time())
    if period is not None and former is not None and former.period == period:
        shift = 0.0 if isinstance(when, timedelta) else remainder((former.due or former.at) - at, period)
        if abs(shift) < _SAME_TIME:
            return
    alarms[tag] = Alarm(at, period)


def due_alarm(alarms: Mapping[str, Alarm]) -> str | None:
    """Return the tag of the most overdue alarm, or None if none is due."""
    tag = min(alarms, key=lambda tag: alarms[tag].at, default=None)
    return tag if tag is not None and alarms[tag].at <= wall_time() else None


def end_alarm(alarms: dict[str, Alarm], tag: str, alarm: Alarm) -> None:
    """Remove an alarm that was handled, or set its next time."""
    if alarms.get(tag) is alarm:  # otherwise its handler has set it again or cancelled it
        del alarms[tag]
        if (following := alarm.after(wall_time())) is not None:
            alarms[tag] = following


def describe_alarms(alarms: Mapping[str, Alarm]) -> dict[str, AlarmInfo]:
    """Return alarms as users see them, earliest first."""
    return {
        tag: AlarmInfo(datetime.fromtimestamp(min(max(alarm.at, 0), LAST_TIME), UTC), alarm.period, alarm.failures)
        for tag, alarm in sorted(alarms.items(), key=lambda item: item[1].at)
        if not alarm.job
    }


class AlarmClock:
    """The next alarm of each key of one class. ``wake`` is called with a key when its alarm is due."""

    def __init__(
        self, store: SnapshotStore, listing: AlarmListing, owners: ActorOwners, wake: Callable[[str], object]
    ) -> None:
        self._store = store
        self._listing = listing
        self._owners = owners
        self._wake = wake
        self._timers: dict[str, tuple[float, asyncio.TimerHandle]] = {}
        self._failing: dict[str, list[FailingAlarm]] = {}  # only for keys that have a timer
        self._outdated = asyncio.Event()

    def follow(self, key: str, alarms: Mapping[str, Alarm]) -> None:
        """Set a key's wake-up to the earliest of its saved alarms."""
        self.set(key, first_due(alarms))
        if key in self._timers:
            self._note_failures(key, alarms)

    def _note_failures(self, key: str, alarms: Mapping[str, Alarm]) -> None:
        if failing := [FailingAlarm(key, *item) for item in alarms.items() if item[1].failures >= REPORT_AFTER]:
            self._failing[key] = failing
        else:
            self._failing.pop(key, None)

    def failing(self) -> Iterator[FailingAlarm]:
        """List the alarms of this node's keys that keep failing, including those of stopped actors."""
        return (alarm for key, alarms in self._failing.items() if self._owners.is_mine(key) for alarm in alarms)

    def set(self, key: str, at: float | None) -> None:
        """Set a key's only wake-up to a Unix time, or cancel it with None."""
        if (former := self._timers.pop(key, None)) is not None:
            former[1].cancel()
        if at is not None and self._owners.is_mine(key):
            delay = min(max(at - wall_time(), 0.0) + 0.001, _RECHECK)  # loops round to milliseconds
            self._timers[key] = at, asyncio.get_running_loop().call_later(delay, self._ring, key, at)
        elif former is not None:
            self._failing.pop(key, None)

    def _ring(self, key: str, at: float) -> None:
        is_due = at <= wall_time()
        self.set(key, wall_time() + _RETRY if is_due else at)
        if is_due and key in self._timers:
            self._wake(key)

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
        keys = [key for key in keys if known_too or key not in self._timers]
        for start in range(0, len(keys), _BATCH):
            await asyncio.gather(*map(self._load_one, keys[start : start + _BATCH]))
        return True

    async def _load_one(self, key: str) -> None:
        try:
            snapshot, _ = await self._store.read(key)
            alarms = snapshot.alarms if snapshot else {}
        except (ClusterError, ValueError):
            alarms = {"": Alarm(wall_time())}  # the actor tries to read it, and reports the error
        at = first_due(alarms)
        if at is not None and (key not in self._timers or at < self._timers[key][0]):
            self.follow(key, alarms)  # never postpone it: the actor may have saved during the read

    def close(self) -> None:
        """Cancel all wake-ups."""
        for key in list(self._timers):
            self.set(key, None)
