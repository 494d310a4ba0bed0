"""Writes the blocks of an archive to a running cluster. Writing a block again does no harm, so a failed import can be repeated."""

from collections import Counter
from collections.abc import Sequence

from clusterkit.errors import ConfigError, MessageTooLarge
from clusterkit.runtime import gather_all, wall_time
from clusterkit.services.store.backend import Backend
from clusterkit.services.store.backup.archive import Block, SavedFence, Value
from clusterkit.services.store.backup.source import BackupHost, block_size, confirmed_copies, why_no_locks
from clusterkit.services.store.backup.transfer import ImportCheck, Written
from clusterkit.services.store.copies_check import find_other_copies
from clusterkit.services.store.names import check_store
from clusterkit.services.store.protocol.fencing import MARK
from clusterkit.services.store.protocol.operations import CONFLICT, KeyOperation
from clusterkit.services.store.routing.places import key_places


class NodeTarget:
    """The `clusterkit.services.store.backup.transfer.Target` that imports an archive through a node in this process."""

    def __init__(self, node: BackupHost, backend: Backend) -> None:
        self._node = node
        self._backend = backend

    async def check(self, stores: Sequence[tuple[str, int]], largest: int, *, needs_locks: bool) -> ImportCheck:
        """Refuse an archive that this cluster cannot take as a whole. Writes nothing."""
        if largest > self._backend.max_value:
            raise MessageTooLarge(
                f"the archive has a value of {largest:,} bytes, and this cluster takes {self._backend.max_value:,}:"
                " raise Config.message_limit; nothing was written"
            )
        for name, copies in stores:
            check_store(name, copies)
        in_use = await confirmed_copies(self._backend)
        others = await gather_all(find_other_copies(self._backend, name, copies, in_use) for name, copies in stores)
        for (name, copies), found in zip(stores, others, strict=True):
            if found and not any((name, number) in stores for number in found):
                raise ConfigError(
                    f"store {name!r} has copies={found[0]} here and copies={copies} in the archive: import with"
                    f" copies={{{name!r}: {found[0]}}}, or --copies on the command line; nothing was written"
                )
        return ImportCheck(block_size(self._node), await why_no_locks(self._node) if needs_locks else "")

    async def write(self, block: Block, created: float, *, keep_existing: bool, locks: bool) -> Written:
        """Write the rows of a block."""
        if block.kind == "once":
            await gather_all(self._node.locks.history.mark_done(*row) for row in block.rows)
        elif block.kind == "fences":
            if locks:  # first, so that the next holder can write
                tokens = {row.lock: row.token for row in sorted(block.rows, key=lambda row: row.token)}
                await gather_all(self._node.locks.history.raise_tokens(*fence) for fence in tokens.items())
            await gather_all(map(self._raise_fence, block.rows))
        elif block.kind == "values":
            prepared = [self._node.actors.imports.prepare(row) for row in block.rows]
            counts = Counter(
                await gather_all(self._write(values, created, keep_existing=keep_existing) for values in prepared)
            )
            conflicts = [(value.store, value.key) for *_, value in prepared if len(value.packed) > 1]
            return Written(counts["expired"], counts["replaced"], counts["kept"], conflicts)
        return Written()

    async def finish(self, stores: Sequence[str]) -> None:
        """Let actors by key notice their new state and alarms, and locks their history."""
        await self._node.locks.history.finish_import()
        await self._node.actors.imports.announce(stores)

    async def _raise_fence(self, fence: SavedFence) -> None:
        """Raise the highest token that a store has seen of a lock to the token of ``fence``.

        The token goes to the partition of the lock's name, because every fenced write asks that partition first.
        """
        whole, part = _place(fence.store, fence.copies, fence.lock)
        await self._backend.do(KeyOperation("fence", part, whole, fence=(MARK + whole, fence.token)))

    async def _write(self, values: Sequence[Value], created: float, *, keep_existing: bool) -> str:
        """Write one value of the archive, and return "new", "same", "replaced", "kept" or "expired".

        That value is the last of ``values``. The others, such as the index entries of its alarms, are written before
        it.
        """
        *dependencies, value = values
        ttl = None if value.expires is None else value.expires - max(wall_time(), created)
        if ttl is not None and ttl <= 0:
            return "expired"
        for dependency in dependencies:
            await self._backend.do(self._put(dependency, None, None))
        outcome = await self._backend.do(self._put(value, ttl, ""))
        if outcome.code != CONFLICT:
            return "new"
        is_hidden = self._node.actors.imports.is_hidden
        if is_hidden(value.store, outcome.packed) and not is_hidden(value.store, value.packed[0]):
            outcome = await self._backend.do(self._put(value, ttl, outcome.version))
            if outcome.code != CONFLICT:
                return "new"
        if keep_existing:
            return "kept"
        await self._backend.do(self._put(value, ttl, None))
        return "same" if outcome.packed == value.packed[0] else "replaced"

    def _put(self, value: Value, ttl: float | None, version: str | None) -> KeyOperation:
        whole, part = _place(value.store, value.copies, value.key)
        if len(packed := value.packed[0]) > self._backend.max_value:
            raise MessageTooLarge(f"the value of {value.key!r:.80} has more than {self._backend.max_value:,} bytes")
        return KeyOperation("put", part, whole, packed, ttl, version, self._backend.new_request())


def _place(store: str, copies: int, key: str) -> tuple[str, int]:
    check_store(store, copies)
    return key_places(store, copies)(key)
