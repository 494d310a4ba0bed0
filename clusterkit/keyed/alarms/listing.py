"""Finds those keys of this node that have alarms.

A listing of the index asks every member. If all holders made their own after each change of the ring, the requests would
grow with the square of its size. So in a large ring one holder lists for all that ask at about the same time, and gives each
the keys at its positions. The listing begins after their requests have arrived, so it is as recent as their own would be.
Any holder can do this, and the members need not agree on which.
"""

import asyncio
import logging
from collections import defaultdict
from contextlib import suppress

from clusterkit.errors import ClusterError, MessageTooLarge, NoSuchMethod
from clusterkit.kernel.kernel import Kernel
from clusterkit.keyed.placement.owners import ActorOwners
from clusterkit.keyed.state.storage import SnapshotStore
from clusterkit.runtime import Tasks
from clusterkit.store.protocol.placement import scale_of

logger = logging.getLogger("clusterkit.actors")

_LISTER = "alarms"  # the owner of this key lists for the others
_GATHER = 0.1  # seconds to wait for further requests


class AlarmListing:
    """One holder's access to the index of its class. Its methods return None if the index cannot be read now."""

    def __init__(self, kernel: Kernel, store: SnapshotStore, owners: ActorOwners, tasks: Tasks) -> None:
        self._kernel = kernel
        self._store = store
        self._owners = owners
        self._tasks = tasks
        self._turn = asyncio.Lock()
        self._next: asyncio.Task[dict[str, list[str]] | None] | None = None  # a listing that has not begun

    @property
    def is_shared(self) -> bool:
        """Whether there are so many holders that one should list for all. A database needs only a query from each."""
        return self._store.is_on_ring and scale_of(len(self._owners.holders)) > 1

    async def own_keys(self, *, alone: bool) -> list[str] | None:
        """Return this node's keys that have alarms. With ``alone``, it does not ask another holder."""
        try:
            if not alone and self.is_shared and (lister := self._owners.find(_LISTER)) is not None:
                timeout = self._kernel.config.call_timeout * scale_of(len(self._owners.holders))
                with suppress(NoSuchMethod, MessageTooLarge):  # the first comes from an earlier release
                    keys: list[str] | None = await self._kernel.call(
                        self._owners.address(lister), "keys_with_alarms", (self._owners.own_places(),), {}, timeout
                    )
                    return keys
            return [key async for key in self._store.keys_with_alarms() if self._owners.is_mine(key)]
        except ClusterError as error:
            logger.debug("the alarms of %s cannot be listed: %s", self._owners.server, error)
            return None

    async def keys_at(self, places: list[str]) -> list[str] | None:
        """Return the keys that have alarms at some positions on the hash ring, from a listing that others may share."""
        listing = self._next = self._next or self._tasks.spawn(self._list_by_place(), "alarm listing")
        await asyncio.wait([listing])
        if listing.cancelled() or (found := listing.result()) is None:
            return None
        return [key for place in places for key in found.get(place, ())]

    async def _list_by_place(self) -> dict[str, list[str]] | None:
        async with self._turn:
            await asyncio.sleep(_GATHER)
            self._next = None
            found = defaultdict(list)
            try:
                async for key in self._store.keys_with_alarms():
                    found[self._store.ring_key(key)].append(key)
            except ClusterError as error:
                logger.debug("the alarms of %s cannot be listed for other members: %s", self._owners.server, error)
                return None
            return found
