"""Wakes the actors of this node's keys when their alarms are due, whether they run or not.

An actor that runs sets its own time here, after each save. The times of the others are read from the store whenever the
holders change. A key is woken again each second until a snapshot with a later time is saved.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from clusterkit.errors import ClusterError
from clusterkit.keyed.owners import ActorOwners
from clusterkit.keyed.snapshot import first_due
from clusterkit.keyed.storage import SnapshotStore
from clusterkit.runtime import now, until, wall_time

logger = logging.getLogger("clusterkit.actors")

_RETRY = 1.0  # seconds
_RECHECK = 60.0  # seconds after which a jump of the clock is noticed, or an alarm that a dying member has saved
_BATCH = 256  # snapshots that are read at once


class AlarmClock:
    """The next alarm of each key of one class. ``wake`` is called with a key when that is due."""

    def __init__(self, store: SnapshotStore, owners: ActorOwners, wake: Callable[[str], object]) -> None:
        self._store = store
        self._owners = owners
        self._wake = wake
        self._timers: dict[str, tuple[float, asyncio.TimerHandle]] = {}
        self._outdated = asyncio.Event()

    def set(self, key: str, at: float | None) -> None:
        """Wake a key at a Unix time, and at no other; with None never."""
        if (former := self._timers.pop(key, None)) is not None:
            former[1].cancel()
        if at is not None and self._owners.is_mine(key):
            delay = min(max(at - wall_time(), 0.0) + 0.001, _RECHECK)  # loops round to milliseconds
            self._timers[key] = at, asyncio.get_running_loop().call_later(delay, self._ring, key, at)

    def _ring(self, key: str, at: float) -> None:
        is_due = at <= wall_time()
        self.set(key, wall_time() + _RETRY if is_due else at)
        if is_due and key in self._timers:
            self._wake(key)

    def reload(self) -> None:
        """Read all times from the store again."""
        self._outdated.set()

    async def run(self) -> None:
        """Follow the store, until cancelled."""
        while True:
            with suppress(TimeoutError):
                await until(now() + _RECHECK, self._outdated.wait())
            is_outdated = self._outdated.is_set()
            self._outdated.clear()
            while not await self._load(known_too=is_outdated):  # noqa: ASYNC110 - until there is a majority
                await asyncio.sleep(_RETRY)

    async def _load(self, *, known_too: bool) -> bool:
        """Read the times of this node's keys, and return whether that has succeeded."""
        if not self._store.is_used:
            return False
        try:
            keys = [key async for key in self._store.keys_with_alarms() if self._owners.is_mine(key)]
        except ClusterError as error:
            logger.debug("the alarms of %s cannot be listed: %s", self._owners.server, error)
            return False
        keys = [key for key in keys if known_too or key not in self._timers]
        for start in range(0, len(keys), _BATCH):
            await asyncio.gather(*map(self._load_one, keys[start : start + _BATCH]))
        return True

    async def _load_one(self, key: str) -> None:
        try:
            snapshot, _ = await self._store.read(key)
            at = first_due(snapshot.alarms) if snapshot else None
        except (ClusterError, ValueError):
            at = wall_time()  # the actor tries to read it, and reports the error
        if at is not None and (key not in self._timers or at < self._timers[key][0]):
            self.set(key, at)  # never later than before: the actor may have saved during the read

    def close(self) -> None:
        """Wake nobody any more."""
        for key in list(self._timers):
            self.set(key, None)
