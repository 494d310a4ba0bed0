"""Reads all stores of a running cluster as the blocks of an archive.

An export is not a snapshot of one moment: each key is read once, from a quorum. The order makes that safe to restore. Jobs are
read before the values, so a job that counts as done has its writes in the archive. Fences are read after the values, so no
value was written with a higher token than the archive has.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from itertools import starmap
from typing import Protocol

from clusterkit.core.actors.running.host import Host
from clusterkit.errors import ConfigError
from clusterkit.runtime import wall_time
from clusterkit.services.store.backend import Backend
from clusterkit.services.store.backup.archive import Block, Header, Once, SavedFence, Value, split
from clusterkit.services.store.named_storage import ONCE
from clusterkit.services.store.protocol.operations import KeyOperation, Outcome
from clusterkit.services.store.ring import RingBackend
from clusterkit.services.store.routing.pages import ALL, KeyUpdate, Scope
from clusterkit.services.store.sql.records import RELAYED
from clusterkit.services.store.updates import TURNS

Resolve = Callable[[str, Outcome], bytes]
"""Returns the packed value that merges the siblings of a key."""

_FIRST = "\1"  # sorts after all fences, and before the keys of all stores
_MAX_ROWS = 1_000  # of a block
_MAX_BYTES = 512 << 10


class LockHistory(Protocol):
    """The state of locks that outlives their holders. All methods raise `ConfigError` in a cluster that cannot have locks."""

    async def check(self) -> None:
        """Make sure that the lock backend can be used."""

    def done_jobs(self) -> AsyncIterator[list[tuple[str, float]]]:
        """Iterate over pages of the jobs that are done, with their Unix times. A page may be empty."""

    async def mark_done(self, name: str, done: float) -> None:
        """Record that a job is done."""

    async def raise_tokens(self, name: str, token: int) -> None:
        """Make all later tokens of a lock higher than ``token``."""

    async def finish_import(self) -> None:
        """Record that an import is complete."""


class ActorImports(Protocol):
    """The rules of the stores in which actors by key keep their state."""

    listed_late: str
    """A boundary in the order of keys. An export reads all values before it, and only then lists the keys after it."""

    def is_derived(self, store: str) -> bool:
        """Return whether an archive leaves a store out, because `prepare` writes it again."""

    def is_hidden(self, store: str, packed: bytes | None) -> bool:
        """Return whether a value stands for a key that has no state, and so counts as missing."""

    def prepare(self, value: Value) -> Sequence[Value]:
        """Return the values to write for one ``value`` of an archive, in order. That value itself comes last."""

    async def announce(self, stores: Iterable[str]) -> None:
        """Notify all members that these stores were changed from outside their actors."""


class _Locks(Protocol):
    history: LockHistory


class _Actors(Protocol):
    imports: ActorImports


class BackupHost(Host, Protocol):
    """The parts of an open node that a backup uses.

    Locks and actors by key are not below the store, so this module describes them as protocols instead of importing
    them.
    """

    locks: _Locks
    actors: _Actors


async def confirmed_copies(backend: Backend, timeout: float | None = None) -> list[int]:
    """Return every number of copies that has data. On the ring, `Backend.copies_in_use` is only a guess."""
    return await (backend.confirmed_copies(timeout) if isinstance(backend, RingBackend) else backend.copies_in_use())


async def list_stores(backend: Backend, timeout: float | None = None) -> list[tuple[str, int]]:
    """Return the name and the number of copies of each store that has keys, in order. Raises `NoQuorum`."""
    found: set[tuple[str, int]] = set()
    for copies in await confirmed_copies(backend, timeout):
        after = _FIRST
        while after:
            page = await backend.page(Scope(copies, ""), after, timeout)
            names = {update.key.partition("\0")[0] for update in page.updates}
            found.update((name, copies) for name in names - {TURNS, ONCE, RELAYED})
            store = page.last.partition("\0")[0]
            after = store + _FIRST if store in names else page.last  # skips the rest of a store
    return sorted(found)


def block_size(node: BackupHost) -> int:
    """Return how many bytes of rows a block may have, so that it fits into a message of this node."""
    return min(_MAX_BYTES, node.kernel.config.message_limit // 2)


async def why_no_locks(node: BackupHost) -> str:
    """Return the first sentence of the reason why a node cannot use locks; empty if it can."""
    try:
        await node.locks.history.check()
    except ConfigError as error:
        return str(error).partition("\n")[0].partition(". ")[0]
    return ""


class ExportSource:
    """Reads all stores of a node's cluster for an export.

    ``merges`` has the merge function of each store that has one, by the name of the store. The function combines the
    conflicting values (siblings) of a key.
    """

    def __init__(self, node: BackupHost, backend: Backend, merges: Mapping[str, Resolve]) -> None:
        self._node = node
        self._backend = backend
        self._merges = merges

    async def blocks(self) -> AsyncGenerator[Block]:
        """Yield all blocks of an archive, from "header" to "end". A block may have no rows.

        Raises `NoQuorum` instead of leaving any data out.
        """
        numbers = await confirmed_copies(self._backend)
        yield Block("header", [Header(float(wall_time()), self._node.ring.id, (await self._backend.status(ALL)).keys)])
        async for block in self._jobs():
            yield block
        for read in (self._values, self._fences):
            for copies in numbers:
                async for block in read(copies):
                    yield block
        yield Block("end", [])

    async def _jobs(self) -> AsyncIterator[Block]:
        if reason := await why_no_locks(self._node):
            yield Block(
                "warnings", [f"the archive has no `once` records, because the exporting node has no locks: {reason}"]
            )
            return
        async for page in self._node.locks.history.done_jobs():
            for rows in list(split(starmap(Once, page), _MAX_ROWS, block_size(self._node))) or [[]]:
                yield Block("once", rows)

    async def _values(self, copies: int) -> AsyncIterator[Block]:
        after, edge = _FIRST, self._node.actors.imports.listed_late
        while after:
            page = await self._backend.page(Scope(copies, ""), after)
            if after < edge and not "" < page.last < edge:
                page = page._replace(updates=[update for update in page.updates if update.key < edge], last=edge)
            updates = [update for update in page.updates if self._is_exported(update.key.partition("\0")[0])]
            for start in range(0, len(updates), _MAX_ROWS):
                values = await asyncio.gather(
                    *(self._value(copies, update) for update in updates[start : start + _MAX_ROWS])
                )
                for rows in split(filter(None, values), _MAX_ROWS, block_size(self._node)):
                    yield Block("values", rows)
            after = page.last

    def _is_exported(self, store: str) -> bool:
        return store not in (TURNS, ONCE, RELAYED) and not self._node.actors.imports.is_derived(store)

    async def _value(self, copies: int, update: KeyUpdate) -> Value | None:
        """Return the row of a listed key, or None if the key is gone by now.

        The key is read again, because a page has no TTLs.
        """
        outcome = await self._backend.do(KeyOperation("get", update.part, update.key))
        _, packed, _, ttl, siblings = outcome
        if packed is None:
            return None
        store, _, key = update.key.partition("\0")
        values = self._resolved(store, key, outcome) if siblings else [packed]
        return Value(store, copies, key, values, None if ttl is None else float(wall_time() + ttl))

    def _resolved(self, store: str, key: str, outcome: Outcome) -> list[bytes]:
        """Return the packed values to export for a key that has conflicting values (siblings).

        If the store has a merge function, the result is the single merged value. If it has none, or the function fails,
        the result is all of the values.
        """
        if (merge := self._merges.get(store)) is not None:
            try:
                return [merge(key, outcome)]
            except Exception:  # noqa: BLE001, S110 - the user's function; the siblings are kept, and the import reports them
                pass
        return [sibling[0] for sibling in outcome.siblings or ()]

    async def _fences(self, copies: int) -> AsyncIterator[Block]:
        after = ""
        while found := await self._backend.fences(copies, after):
            names = ((name.partition("\0"), token) for name, token in found)
            fences = (SavedFence(store, copies, lock, token) for (store, _, lock), token in names)
            for rows in split(fences, _MAX_ROWS, block_size(self._node)):
                yield Block("fences", rows)
            after = found[-1][0]
