"""Finds the stored alarms that have no notice, and writes their notices.

A notice is an entry in the index of alarms by time (`clusterkit.services.keyed.model.notices`). Every holder writes
notices, but stored data may have alarms that were saved without them. So a *check* reads the snapshot of every key of
this member that has alarms. A check runs whenever the holders change, and skips the positions on the hash ring that
`Coverage` lists. Positions are added after a check. The whole coverage is dropped in these cases:

- A backup is imported.
- With a database, the era has changed (`clusterkit.services.keyed.model.views`).
- A clock has been set back, so that repeating alarms and their notices may be too far away.

While no member has more than `FEW` keys with alarms, there is no coverage, and each check reads them all. Once there
is, one holder checks a sample each minute. The samples eventually find the alarms whose notices went missing without a
trace, as after a late write of a member that was paused, or a write straight to the stores. A sample has 256 keys, so
such an alarm may be late by one pass: 13 hours for 200,000 keys.

A check writes its notices after it has read all snapshots, so that they do not hold up an alarm that is due. Meanwhile
it reads a key again when its alarm comes near.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ClusterError
from clusterkit.runtime import entropy, now, wait_for_event, wall_time
from clusterkit.services.keyed.alarms.clock import BATCH, FEW, RECHECK, AlarmClock
from clusterkit.services.keyed.alarms.listing import AlarmListing
from clusterkit.services.keyed.model.notices import Coverage
from clusterkit.services.keyed.model.snapshot import CLOCK_CHECK, Alarm
from clusterkit.services.keyed.placement.owners import ActorOwners
from clusterkit.services.keyed.state.cache_lease import CacheLease
from clusterkit.services.keyed.state.notices import Needed
from clusterkit.services.keyed.state.storage import SnapshotStore

_SKEW = 30.0  # seconds by which `Coverage.fired` may be in the future


class AlarmCheck:
    """The checks of one holder. It has a ``lease`` if the states are in a database."""

    def __init__(
        self,
        kernel: Kernel,
        store: SnapshotStore,
        listing: AlarmListing,
        owners: ActorOwners,
        clock: AlarmClock,
        lease: CacheLease | None,
    ) -> None:
        self.changed_at = now()
        """When the holders last changed, also those that share only the database."""
        self._kernel = kernel
        self._store = store
        self._listing = listing
        self._owners = owners
        self._clock = clock
        self._lease = lease
        self._is_wanted = asyncio.Event()
        self._coverage: Coverage | None = None  # as it was last read or written
        self._seen: set[str] = set()  # the keys with known alarms, at the positions that are not covered
        self._is_outdated = True  # whether others may have changed those keys
        self._first_keys: set[str] = set()  # the first `FEW` + 1 keys that have had alarms while they ran here
        self._doubts = 0  # the reasons to drop the coverage that have not been acted on
        self._holder_changes = 0
        self._lease_seen: tuple[bytes | None, bool] = (None, False)
        self._fired = 0.0  # for `Coverage.fired`
        self._has_fired = asyncio.Event()  # whether any repeating alarm is known to have fired
        self._next_sample = now() + RECHECK

    # -- news

    def reload(self) -> None:
        """Read the alarms again, because other members may have changed them."""
        self._clock.reload()
        self._is_outdated = True
        self._is_wanted.set()

    def doubt(self) -> None:
        """Discard the record of which ring positions have been checked (the coverage), and read all alarms again."""
        self._doubts += 1
        self.reload()

    def holder_changed(self) -> None:
        """Note that a member's entry in `ActorOwners.holders` was added, removed or changed."""
        self._holder_changes += 1
        self.changed_at = now()

    def lease_changed(self) -> None:
        """Note that the register of the holders may have changed. The lease is up to date in the next iteration."""
        self.changed_at = now()
        self._kernel.loop.call_soon(self._look_at_lease)

    def _look_at_lease(self) -> None:
        assert self._lease is not None
        former, self._lease_seen = self._lease_seen, (self._lease.era, self._lease.is_agreed)
        if self._lease.era != former[0]:
            self.reload()
        elif self._lease.is_agreed and not former[1] and len(self._seen) > FEW:
            self._is_wanted.set()  # a check counts now

    def note_saved(self, key: str, alarms: Mapping[str, Alarm]) -> None:
        """Note the alarms that a running actor has loaded or saved."""
        if any(alarm.has_repeated for alarm in alarms.values()):
            self._note_fired()
        if self._coverage is None and len(self._first_keys) <= FEW:
            self._first_keys.add(key)
            if len(self._first_keys) > FEW:  # a program that ends within a minute should leave a coverage too
                self._is_wanted.set()

    def _note_fired(self) -> None:
        former, self._fired = self._fired, wall_time()
        self._has_fired.set()
        if self._coverage is not None and self._fired > max(former, self._coverage.fired) + RECHECK:
            self._is_wanted.set()

    async def watch_wall_clock(self) -> None:
        """Read all alarms again when the clock is set back, until cancelled."""
        await self._has_fired.wait()
        offset = wall_time() - now()
        while True:
            await asyncio.sleep(CLOCK_CHECK)
            present = wall_time() - now()
            if is_set_back := present < offset - CLOCK_CHECK / 2:
                self._fired = min(self._fired, wall_time())
                self.doubt()
            offset = present if is_set_back else max(offset, present)

    # -- checking

    async def run(self) -> None:
        """Keep checking, until cancelled."""
        while True:
            await wait_for_event(self._is_wanted, RECHECK)
            await self._listing.keep_trying(self._attempt)

    async def _attempt(self, *, alone: bool) -> bool:
        self._is_wanted.clear()
        if self._era is None or self._kernel.id.name not in self._owners.holders:
            return True  # `reload` is called when that changes
        is_outdated, self._is_outdated = self._is_outdated, False
        with suppress(ClusterError):
            await self._read_coverage(is_outdated=is_outdated)
            if await self._check(is_outdated=is_outdated, alone=alone):
                return True
        self._is_outdated |= is_outdated
        return False

    @property
    def _era(self) -> bytes | None:
        return b"" if self._lease is None else self._lease.era

    async def _read_coverage(self, *, is_outdated: bool) -> None:
        """Read the coverage, and replace it by an empty one if it cannot be trusted."""
        doubts = self._doubts
        coverage = self._coverage = await self._store.notices.coverage()
        if coverage is not None:
            if coverage.fired:
                self._has_fired.set()
            was_clock_ahead = is_outdated and coverage.fired > wall_time() + _SKEW
            if doubts or was_clock_ahead or coverage.era != self._era:
                await self._begin_round()
        self._doubts -= doubts

    async def _begin_round(self) -> None:
        empty = Coverage(self._era or b"", entropy(8))
        self._coverage = await self._store.notices.begin_round(empty, self._coverage)

    def _counts(self) -> bool:
        """Return whether a check that begins now may be recorded in the coverage."""
        if self._doubts:
            return False
        is_same_era = self._coverage is None or self._coverage.era == self._era
        return self._lease is None or (self._lease.is_agreed and is_same_era)

    async def _check(self, *, is_outdated: bool, alone: bool) -> bool:
        """Write the missing notices of this member's keys, at the ring positions that the coverage lacks.

        If the coverage has all of this member's positions, check a sample of keys instead. Return False if the keys
        cannot be listed, and True otherwise.
        """
        coverage, changes, counts = self._coverage, self._holder_changes, self._counts()
        places = frozenset(self._owners.own_places())
        if coverage is not None:
            places -= coverage.places
            if not places:
                self._seen = set()
                await self._record(await self._check_sample(coverage))
                return True

        if (listed := await self._listing.own_keys(alone=alone)) is None:
            return False
        counts &= changes == self._holder_changes  # otherwise the listing may be for other positions
        keys = [key for key in listed if self._store.ring_key(key) in places]

        # With this many keys a coverage is worth keeping. Store an empty one, and check again to fill it.
        if coverage is None and len(keys) > FEW and counts:
            await self._begin_round()
            return await self._check(is_outdated=is_outdated, alone=alone)

        # Read the snapshots, and write the missing notices. A check that will be recorded skips no key.
        counts &= coverage is not None
        self._seen = set() if is_outdated or counts else self._seen.intersection(keys)
        needed = await self._clock.read([key for key in keys if key not in self._seen], self._note_fired)
        await self._add_missing(needed)

        if coverage is not None and counts:
            await self._record(coverage._replace(places=coverage.places | places))
        else:
            self._seen.update(need.key for need in needed)
            await self._record(coverage)
        return True

    async def _check_sample(self, coverage: Coverage) -> Coverage:
        """Check the next batch of all members' keys, if this member is the lister and a sample is due.

        Return ``coverage`` with its new cursor.
        """
        if now() < self._next_sample or not self._listing.is_lister:
            return coverage
        self._next_sample = now() + RECHECK / 2
        keys = []
        async with aclosing(self._store.keys_with_alarms_after(coverage.cursor)) as following:
            async for key in following:
                keys.append(key)
                if len(keys) == BATCH:
                    break
        await self._add_missing(await self._clock.read(keys, self._note_fired))
        return coverage._replace(cursor=keys[-1] if len(keys) == BATCH else "")

    async def _add_missing(self, needed: Sequence[Needed]) -> None:
        for start in range(0, len(needed), BATCH):
            await self._store.notices.add_missing(needed[start : start + BATCH])

    async def _record(self, coverage: Coverage | None) -> None:
        if coverage is None:
            return
        coverage = coverage._replace(fired=max(coverage.fired, self._fired))
        if coverage != self._coverage:
            self._coverage = await self._store.notices.extend(coverage)
            if self._coverage is None or self._coverage.round != coverage.round:
                self._is_wanted.set()
