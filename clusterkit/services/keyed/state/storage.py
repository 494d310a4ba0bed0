"""The snapshots of one class in the store, and the two indexes of their alarms.

A key whose snapshot has an alarm is always in the first index. It is added before that snapshot is written, and removed
after a snapshot without alarms has been written. The removal is conditional on the index entry's version from before
that write, so it cannot undo an addition by a later activation.

The second index is ordered by time (`clusterkit.services.keyed.model.notices`). It may lack entries, which a check adds
from the first index (`clusterkit.services.keyed.alarms.check`).
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

from clusterkit.base.text import quoted, utf8_size
from clusterkit.core.actors.running.host import Host
from clusterkit.core.kernel.address import Address
from clusterkit.core.values.payload import decode_plain, encode
from clusterkit.errors import ClusterError, ConfigError, Conflict, NoQuorum, UsageError
from clusterkit.runtime import gather_all, wall_time
from clusterkit.services.keyed.model.notices import NO_NOTICES, AlarmNotice, NoticePlan, notice_time
from clusterkit.services.keyed.model.snapshot import DELETED, ActorSnapshot, pack_snapshot, unpack_snapshot
from clusterkit.services.keyed.placement.owners import SERVER_PREFIX
from clusterkit.services.keyed.state.notices import NoticeStore
from clusterkit.services.store.backup.archive import Value
from clusterkit.services.store.limits import pack, unpack
from clusterkit.services.store.names import MAX_NAME
from clusterkit.services.store.protocol.entries import from_fields
from clusterkit.services.store.protocol.follower import confirm_read
from clusterkit.services.store.protocol.operations import OK, KeyOperation, Outcome, outcome_of
from clusterkit.services.store.protocol.placement import PARTITIONS, USUAL_COPIES, partition_of
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.ring import RingBackend
from clusterkit.services.store.routing.pending import OnOutcome
from clusterkit.services.store.routing.places import key_places
from clusterkit.services.store.store import item_of
from clusterkit.services.store.stores import StoreFactory

STATES, ALARMS, DUE, MOVED = "clusterkit.actors.", "clusterkit.alarms.", "clusterkit.due.", "clusterkit.calls."
MAX_CLASS_NAME = MAX_NAME - len(STATES)
_RECENT_KEYS = 256  # whose partitions are remembered, because each save needs it again
_SCAN_BATCH = 256  # snapshots that are unpacked in one iteration of the loop
SHARE = 0.8  # of a call's timeout, so that the caller gets NoQuorum before it times out


class SnapshotStore:
    """Reads and writes snapshots. Any method may raise `NoQuorum`. A version mismatch has the outcome `CONFLICT`."""

    def __init__(self, stores: StoreFactory, name: str, call_timeout: float) -> None:
        self._stores = stores
        self._timeout = SHARE * call_timeout
        self._states = stores.find(STATES + name, USUAL_COPIES, self._timeout)
        self._index = stores.find(ALARMS + name, USUAL_COPIES, self._timeout)
        self.notices = NoticeStore(stores.find(DUE + name, USUAL_COPIES, self._timeout))
        self.moved_receipts = stores.find(MOVED + name, USUAL_COPIES, self._timeout)
        self._place = lru_cache(_RECENT_KEYS)(key_places(STATES + name, USUAL_COPIES))
        self._is_checked = False  # whether a read has passed the checks of a store's first operation
        self.ring_key = self._states.ring_key
        self.max_size = stores.max_value
        self.gate: Callable[[OnOutcome, Outcome | BaseException], None] | None = None
        """A function that gets each write's callback and outcome, and decides when the write counts as done."""

    @property
    def is_used(self) -> bool:
        """Whether snapshots can exist, because some member has used the store."""
        return self._stores.is_used

    @property
    def is_on_ring(self) -> bool:
        """Whether the members keep the snapshots themselves, and not in a database."""
        return self._member() is not None

    async def version(self, key: str) -> str:
        """Return the version of a key's snapshot."""
        return (await self._states.item(key)).version

    def confirmation(self, key: str) -> str | None:
        """Return this member's confirmation that it still follows the leader of the partition of ``key``.

        Before a leader answers a read, a quorum must confirm that no later leader exists. If the leader passes this
        string to `read`, and the two members are a quorum, it need not ask its followers. `Leader.is_confirmed_by`
        explains why that is safe.

        Return None if the snapshots are in a database, or if this member has no replica that can confirm a leader.
        """
        if (member := self._member()) is None:
            return None
        read = from_fields(KeyOperation, ("get", self._place(key)[1], "", None, None, None, b"", None))
        return confirm_read(member.machine.context, read).version

    def _member(self) -> StoreMember | None:
        backend = self._stores.backend
        return backend.service.member if type(backend) is RingBackend and hasattr(backend, "service") else None

    async def read(self, key: str, confirmation: str | None = None) -> tuple[ActorSnapshot | None, str]:
        """Return the snapshot of a key, if it has one, and its version. Raises `ValueError`.

        With another member's `confirmation`, the read counts as having begun when that member confirmed the leader.

        After two rings have merged, each may have contributed a snapshot. The one with the longer history wins.
        """
        if confirmation and self._is_checked and (outcome := self._read_here(key, confirmation)):
            if outcome.packed is None:
                return None, outcome.version
            item = item_of(outcome, decode_plain, None)
        else:
            item = await self._states.item(key)
            self._is_checked = True
        if not item.exists:
            return None, item.version
        return max(map(unpack_snapshot, (item.value, *item.siblings)), key=lambda found: found.saves), item.version

    def _read_here(self, key: str, confirmation: str) -> Outcome | None:
        """Read a key directly from this member's replica, without sending any message.

        That is possible if this member leads the key's partition, and forms a quorum with the member that gave
        ``confirmation``. Return None otherwise, and for an entry with a ttl. The caller then makes an ordinary read.
        """
        member, (whole, part) = self._member(), self._place(key)
        if member is None or (leader := member.leaders.get(part)) is None or not leader.is_confirmed_by(confirmation):
            return None
        if (entry := leader.replica.entries.get(whole)) is not None and entry.expires is not None:
            return None
        self._stores.backend.operations["get", OK] += 1
        return outcome_of(entry, 0.0)

    async def own_snapshots(self) -> AsyncIterator[tuple[str, ActorSnapshot]]:
        """Iterate over the keys and snapshots in this member's replicas. That needs no quorum, so they may be old."""
        prefix = f"{self._states.name}\0"
        for index in range(PARTITIONS):
            entries = self._stores.backend.own_entries(partition_of(USUAL_COPIES, index)) or {}
            found = [(whole, entry.packed) for whole, entry in entries.items() if whole.startswith(prefix)]
            for number, (whole, packed) in enumerate(found):
                if number % _SCAN_BATCH == 0:
                    await asyncio.sleep(0)
                try:
                    snapshot = unpack_snapshot(decode_plain(packed))
                except ValueError:  # its actor reports that when it is called
                    continue
                yield whole.removeprefix(prefix), snapshot

    def write(self, key: str, snapshot: ActorSnapshot, version: str, callback: OnOutcome) -> None:
        """Start writing ``snapshot`` if the key still has ``version``, and pass the outcome to ``callback`` later.

        The indexes of alarms are not updated: use `write_in_steps` if they must change. Raises `MessageTooLarge`.
        """
        self._stores.backend.submit(self._operation(key, snapshot, version), self._timeout, callback)

    async def write_in_steps(
        self, key: str, snapshot: ActorSnapshot | None, version: str, *, had_alarms: bool, plan: NoticePlan = NO_NOTICES
    ) -> Outcome:
        """Write ``snapshot`` if the key still has ``version``, update the indexes of alarms, and return the outcome.

        A ``snapshot`` of None deletes the key. ``had_alarms`` says whether the former snapshot had alarms, and ``plan``
        names the notices to add and remove.
        """
        has_alarms = snapshot is not None and bool(snapshot.alarms)
        removals: list[Callable[[], Awaitable[None]]] = []

        async def read_entry() -> None:
            with suppress(NoQuorum):  # a leftover entry costs only a read
                removals.append(partial(self._remove_entry, key, (await self._index.item(key)).version))

        async def read_notice(time: int) -> None:
            with suppress(NoQuorum):  # a leftover notice costs only a read
                removals.append(partial(self.notices.remove, await self.notices.read(key, time)))

        before: list[Awaitable[Any]] = [read_notice(time) for time in sorted(plan.remove)]
        if plan.add is not None:
            before.append(self.notices.add(key, plan.add, version))
        if has_alarms != had_alarms:
            before.append(self._index.put(key, None) if has_alarms else read_entry())
        await gather_all(before)
        outcome = await self._stores.backend.do(self._operation(key, snapshot, version), self._timeout)
        if outcome.code == OK:
            await gather_all(remove() for remove in removals)
        return outcome

    async def _remove_entry(self, key: str, version: str) -> None:
        with suppress(Conflict, NoQuorum):  # a leftover entry costs only a read
            await self._index.delete(key, version=version)

    async def move_notice(self, key: str, time: int) -> None:
        """Move a notice to the time of its key's alarms, or delete it if there are none. Raises `ValueError`."""
        if (stored := await self.notices.read(key, time)) is None:
            return
        snapshot, version = await self.read(key)
        wanted = None if snapshot is None else notice_time(snapshot.alarms)
        if wanted == time or stored.notice.is_pending(version, wall_time()):
            return
        if wanted is not None:
            await self.notices.add(key, wanted, None)
        await self.notices.remove(stored)

    def _operation(self, key: str, snapshot: ActorSnapshot | None, version: str) -> KeyOperation:
        """Return the operation that replaces this version of a snapshot, or deletes it if ``snapshot`` is None."""
        stores = self._stores.backend
        whole, part = self._place(key)
        kind, packed = (
            ("delete", None) if snapshot is None else ("put", pack(pack_snapshot(snapshot), stores.max_value))
        )
        ttl = snapshot.receipts.lifetime(wall_time()) if snapshot and DELETED in snapshot.types else None
        return from_fields(KeyOperation, (kind, part, whole, packed, ttl, version, stores.new_request(), None))

    def check_size(self, snapshot: ActorSnapshot) -> None:
        """Raise `MessageTooLarge` if a snapshot is too large to be written."""
        pack(pack_snapshot(snapshot), self._stores.max_value)

    async def keys(self, prefix: str, after: str) -> AsyncIterator[str]:
        """Iterate over the keys that have a snapshot, in order."""
        async for key, value in self._states.items(prefix, after=after):
            if not has_only_receipts(self._states.name, value):
                yield key

    def keys_with_alarms(self) -> AsyncIterator[str]:
        """Iterate over all keys that have alarms, in order."""
        return self.keys_with_alarms_after("")

    async def keys_with_alarms_after(self, after: str) -> AsyncGenerator[str]:
        """Iterate over the keys that have alarms and come after ``after``, in order."""
        async for key, _ in self._index.items(after=after):  # noqa: PERF102 - a store is no dict
            yield key


class ActorImports:
    """Adapts the export and import of backups to actors by key, so that snapshots and alarm indexes stay consistent."""

    listed_late = MOVED  # which sorts after `STATES`, so an export finds each receipt that has left a snapshot

    def __init__(self, node: Host) -> None:
        self._node = node

    def is_derived(self, store: str) -> bool:
        """Return whether an archive leaves ``store`` out. That is true of the notices, which `prepare` writes again."""
        return store.startswith(DUE)

    def is_hidden(self, store: str, packed: bytes | None) -> bool:
        """Return whether a packed value is a snapshot with only receipts, so that its key counts as missing."""
        return packed is not None and store.startswith(STATES) and has_only_receipts(store, decode_plain(packed))

    def prepare(self, value: Value) -> Sequence[Value]:
        """Return the values to write for one value of an archive, in order.

        If there are several snapshots, the one with the longest history wins. A snapshot with alarms gets its entries
        in the indexes first. The archive has no notices. It may also lack the key's entry in the first index, because
        the export read that index and the snapshot at different times.
        """
        if not value.store.startswith(STATES):
            return [value]
        try:
            snapshots = {packed: unpack_snapshot(unpack(packed)) for packed in value.packed}
        except UsageError, ValueError:  # its actor reports the error
            return [value]
        packed = max(snapshots, key=lambda packed: snapshots[packed].saves)
        if (snapshot := snapshots[packed]).receipts.spans:
            packed = encode(pack_snapshot(snapshot._replace(receipts=snapshot.receipts.restored())))
        if (time := notice_time(snapshot.alarms)) is None:
            return [value._replace(packed=[packed])]
        name, notice = value.store.removeprefix(STATES), AlarmNotice(value.key, time, None, wall_time())
        return [
            value._replace(store=ALARMS + name, packed=[pack(None)]),
            value._replace(store=DUE + name, key=notice.name, packed=[pack(notice.pack())]),
            value._replace(packed=[packed]),
        ]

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


def has_only_receipts(store: str, value: Any) -> bool:
    """Return whether a value of ``store`` is an actor's snapshot that has receipts but no state.

    Such a snapshot stays when a key is deleted (`ActorSnapshot.remains`). Listings leave its key out.
    """
    if store.startswith(STATES) and isinstance(value, bytes) and DELETED.encode() in value[:32]:
        with suppress(ValueError):
            return DELETED in unpack_snapshot(value).types
    return False


def shown_key(name: str, key: str) -> str:
    """Return the display name of an actor.

    >>> shown_key("Cart", "ada")
    "Cart['ada']"
    """
    return f"{name}[{key[:64]!r}]"


def check_class_name(name: str) -> str:
    """Validate and return the name of a class of actors by key. Raises `ConfigError`."""
    if not isinstance(name, str) or not name.isprintable() or not 0 < utf8_size(name) <= MAX_CLASS_NAME:
        raise ConfigError(
            f"invalid name for an actor class {quoted(name)}: pass a name= of 1 to {MAX_CLASS_NAME} bytes"
        )
    return name
