"""The steps that importing a backup needs for actors by key."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from clusterkit.actors.host import Host
from clusterkit.errors import ClusterError, UsageError
from clusterkit.kernel.address import Address
from clusterkit.keyed.owners import SERVER_PREFIX
from clusterkit.keyed.snapshot import unpack_snapshot
from clusterkit.keyed.storage import ALARMS, STATES
from clusterkit.store.backup.archive import Value
from clusterkit.store.limits import pack, unpack


class ActorImports:
    """Keeps the rules of `clusterkit.keyed.storage` while a backup is imported."""

    def __init__(self, node: Host) -> None:
        self._node = node

    def prepare(self, value: Value) -> Sequence[Value]:
        """Return the values to write for one value of an archive, in order.

        If there are several snapshots, the one with the longest history wins. A snapshot with alarms gets its index
        entry first. The archive may lack that entry, because the export read the index and the snapshot at different
        times.
        """
        if not value.store.startswith(STATES):
            return [value]
        try:
            snapshots = {packed: unpack_snapshot(unpack(packed)) for packed in value.packed}
        except (UsageError, ValueError):  # its actor reports the error
            return [value]
        packed = max(snapshots, key=lambda packed: snapshots[packed].saves)
        entry = value._replace(store=ALARMS + value.store.removeprefix(STATES), packed=[pack(None)])
        return [*([entry] if snapshots[packed].alarms else []), value._replace(packed=[packed])]

    async def announce(self, stores: Iterable[str]) -> None:
        """Make the holders of the imported classes reload their alarms and the state of their running actors."""
        servers = [SERVER_PREFIX + store.removeprefix(STATES) for store in stores if store.startswith(STATES)]
        ring, me = self._node.ring, self._node.kernel.id
        members = [None, *(member for member in ring.alive if member.name != me.name)]
        await asyncio.gather(*(self._tell(Address(member, server)) for member in members for server in servers))

    async def _tell(self, holder: Address) -> None:
        kernel = self._node.kernel
        with suppress(ClusterError):  # it does not hold the class, or finds the alarms at its next periodic check
            await kernel.call(holder, "reload", (), {}, kernel.config.call_timeout)
