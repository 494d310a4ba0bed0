"""Finds those keys of this node that have alarms, or notices that are due soon.

A listing of the index asks every member. If all holders made their own after each change of the ring, the requests
would grow with the square of its size. So in a large ring one holder lists for all that ask at about the same time, and
gives each of them the keys at its positions on the hash ring. The listing begins after their requests have arrived, so
it is as recent as their own would be. Any holder can be this *lister*, and the members need not agree on which.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from math import inf
from typing import Any, NamedTuple, Protocol

from clusterkit.base.backoff import Backoff
from clusterkit.base.warning_limit import WarningLimit
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ClusterError, MessageTooLarge
from clusterkit.runtime import Tasks, now, rng
from clusterkit.services.keyed.placement.owners import ActorOwners
from clusterkit.services.keyed.state.storage import SnapshotStore
from clusterkit.services.store.protocol.placement import scale_of

logger = logging.getLogger("clusterkit.actors")


_LISTER = "alarms"  # the owner of this key lists for the others
_GATHER = 0.1  # seconds to wait for further requests
_RETRY = 1.0  # seconds
_WARN_AFTER = 60.0  # seconds for which the listing has failed
_ALONE_EVERY = 3  # every third attempt lists without the lister, in case the lister is the cause of the failures


class Due(NamedTuple):
    """The key and the time of a notice."""

    key: str
    time: int


class ListingAttempt(Protocol):
    """One try of some work that needs a listing of alarms, for `AlarmListing.keep_trying`."""

    async def __call__(self, *, alone: bool) -> bool:
        """Try the work once, and return whether it has succeeded. With ``alone``, do not ask the lister."""


class _SharedListing[T]:
    """Reads ``source`` once for all who ask at about the same time. ``place_of`` gives an entry's ring position."""

    def __init__(self, source: Callable[[], AsyncIterator[T]], place_of: Callable[[T], str], tasks: Tasks) -> None:
        self._source = source
        self._place_of = place_of
        self._tasks = tasks
        self._turn = asyncio.Lock()
        self._next: asyncio.Task[dict[str, list[T]] | None] | None = None  # a listing that has not begun

    async def entries_at(self, places: list[str]) -> list[T] | None:
        listing = self._next = self._next or self._tasks.spawn(self._list_by_place(), "alarm listing")
        await asyncio.wait([listing])
        if listing.cancelled() or (found := listing.result()) is None:
            return None
        return [entry for place in places for entry in found.get(place, ())]

    async def _list_by_place(self) -> dict[str, list[T]] | None:
        async with self._turn:
            await asyncio.sleep(_GATHER)
            self._next = None
            found = defaultdict(list)
            try:
                async for entry in self._source():
                    found[self._place_of(entry)].append(entry)
            except ClusterError as error:
                logger.debug("alarms cannot be listed for other members: %s", error)
                return None
            return found


class AlarmListing:
    """One holder's access to the indexes of its class. A listing is None if its index cannot be read now."""

    def __init__(self, kernel: Kernel, store: SnapshotStore, owners: ActorOwners, tasks: Tasks) -> None:
        self._kernel = kernel
        self._store = store
        self._owners = owners
        self._keys = _SharedListing(self._all_keys, store.ring_key, tasks)
        self._notices = _SharedListing(self._requested_notices, lambda due: store.ring_key(due.key), tasks)
        self._until = 0.0  # the latest time for which notices have been requested since the last listing began
        self._warnings = WarningLimit(interval=_WARN_AFTER)

    @property
    def is_shared(self) -> bool:
        """Whether there are so many holders that one holder should list the alarms for all of them.

        This is never so with a database, where a listing costs each holder only one query.
        """
        return self._store.is_on_ring and scale_of(len(self._owners.holders)) > 1

    @property
    def is_lister(self) -> bool:
        """Whether this holder lists for the others, and checks the samples of `services.keyed.alarms.check`."""
        return self._owners.is_mine(_LISTER)

    async def keep_trying(self, attempt: ListingAttempt) -> None:
        """Repeat an attempt until it succeeds. No attempt is made until some member has used the store."""
        delays, failures, warn_at = None, 0, inf
        while not (self._store.is_used and await attempt(alone=failures % _ALONE_EVERY == _ALONE_EVERY - 1)):
            failures += self._store.is_used
            if failures == 1:
                warn_at = now() + _WARN_AFTER
            elif now() >= warn_at:
                warn_at = inf
                if self._warnings.allows(now=now()):
                    text = "the alarms of %s cannot be read from the store, and may be late"
                    logger.warning(text, self._owners.server)
            if failures and self.is_shared:  # the holders must not all list alone at the same moment
                delays = delays or Backoff(2 * _RETRY, len(self._owners.holders) * _RETRY / 4, rng("alarms"))
            await asyncio.sleep(_RETRY + (delays.next() if delays else 0.0))

    async def own_keys(self, *, alone: bool) -> list[str] | None:
        """Return this node's keys that have alarms. With ``alone``, it does not ask another holder."""
        try:
            if not alone and self.is_shared:
                with suppress(MessageTooLarge):
                    return await self._ask_lister("keys_with_alarms", self._owners.own_places())
            return [key async for key in self._store.keys_with_alarms() if self._owners.is_mine(key)]
        except ClusterError as error:
            logger.debug("the alarms of %s cannot be listed: %s", self._owners.server, error)
            return None

    async def own_notices(self, until: float, *, alone: bool) -> list[Due] | None:
        """Return the notices of this node's keys up to a Unix time, or a little beyond it."""
        try:
            if not alone and self.is_shared:
                with suppress(MessageTooLarge):
                    found = await self._ask_lister("notices_until", [until, self._owners.own_places()])
                    return None if found is None else [Due(*due) for due in found]
            return [due async for due in self._notices_until(until) if self._owners.is_mine(due.key)]
        except ClusterError as error:
            logger.debug("the next alarms of %s cannot be listed: %s", self._owners.server, error)
            return None

    async def _ask_lister(self, handler: str, argument: list[Any]) -> list[Any] | None:
        lister = self._owners.find(_LISTER)
        assert lister is not None  # there are many holders
        timeout = self._kernel.config.call_timeout * scale_of(len(self._owners.holders))
        found: list[Any] | None = await self._kernel.call(
            self._owners.address(lister), handler, (argument,), {}, timeout
        )
        return found

    async def keys_at(self, places: list[str]) -> list[str] | None:
        """Return the keys that have alarms at some positions on the hash ring, from a listing that others may share."""
        return await self._keys.entries_at(places)

    async def notices_at(self, until: float, places: list[str]) -> list[list[Any]] | None:
        """Return the notices up to a Unix time at some positions on the hash ring, from a listing that others share."""
        self._until = max(self._until, until)
        found = await self._notices.entries_at(places)
        return None if found is None else [[*due] for due in found]

    def _all_keys(self) -> AsyncIterator[str]:
        return self._store.keys_with_alarms()

    def _requested_notices(self) -> AsyncIterator[Due]:
        until, self._until = self._until, 0.0
        return self._notices_until(until)

    async def _notices_until(self, until: float) -> AsyncIterator[Due]:
        async for notice in self._store.notices.until(until):
            yield Due(notice.key, notice.time)
