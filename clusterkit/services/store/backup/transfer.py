"""Moves blocks between an archive and a node. The library and the command line both use this.

An import reads its archive twice: first all of it is verified, and only then is it written.
"""

import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from os import PathLike
from pathlib import Path
from typing import IO, NamedTuple, Protocol, TypeAlias

from clusterkit.base.contexts import asynccontextmanager
from clusterkit.errors import ArchiveError, ConfigError
from clusterkit.runtime import in_thread
from clusterkit.services.store.backup.archive import (
    ArchiveWriter,
    Block,
    File,
    Header,
    explained,
    name_of,
    read_blocks,
    reading,
    split,
    writing,
)

Progress: TypeAlias = Callable[[int, int], object]
"""Called with the number of keys that are done, and the expected total."""

# So many rows are written concurrently. Each change of a lock may need its own sync.
_MAX_ROWS = {"values": 500, "fences": 50, "once": 50}
_MAX_NAMED = 5  # keys in a warning


@dataclass(frozen=True, slots=True)
class BackupReport:
    """The result of `Stores.export` or `Stores.import_`. The first four numbers describe the archive."""

    stores: int
    keys: int
    """The number of keys, including the state and the alarms of actors by key."""
    fences: int
    jobs: int
    """The number of records of `Node.once`."""
    expired: int = 0
    """Keys that were not imported because their TTL had run out."""
    replaced: int = 0
    """Keys that had another value before the import."""
    kept: int = 0
    """Keys that were not imported because of ``keep_existing``."""
    warnings: tuple[str, ...] = ()


class ImportCheck(NamedTuple):
    """The result of `Target.check` for a cluster that can import the archive."""

    block_size: int
    why_no_locks: str
    """Empty if locks can be used, or are not needed."""


class Written(NamedTuple):
    """The result of writing a block; see `BackupReport`."""

    expired: int = 0
    replaced: int = 0
    kept: int = 0
    conflicts: Sequence[tuple[str, str]] = ()
    """The stores and keys whose siblings were left out."""


class Target(Protocol):
    """A cluster into which an archive is imported."""

    async def check(self, stores: Sequence[tuple[str, int]], largest: int, *, needs_locks: bool) -> ImportCheck:
        """Raise an error unless the cluster can import the archive. Nothing is written.

        ``stores`` has the name and the number of copies of each store, and ``largest`` is the size of the largest value
        in bytes. ``needs_locks`` says whether the archive has fences or `Node.once` records.
        """

    async def write(self, block: Block, created: float, *, keep_existing: bool, locks: bool) -> Written:
        """Write the rows of a block. ``created`` comes from the archive's header."""

    async def finish(self, stores: Sequence[str]) -> None:
        """End an import that has written to these stores."""


class _Contents:
    """A summary of the blocks of an archive."""

    def __init__(self) -> None:
        self.header = Header(0.0, "", 0)
        self.rows: Counter[str] = Counter()
        self.stores: set[tuple[str, int]] = set()
        self.largest = 0
        self.warnings: list[str] = []

    def add(self, block: Block) -> None:
        self.rows[block.kind] += len(block.rows)
        if block.kind == "header":
            [self.header] = block.rows
        elif block.kind == "warnings":
            self.warnings += block.rows
        elif block.kind == "values":
            self.stores.update((row.store, row.copies) for row in block.rows)
            self.largest = max([self.largest, *(len(value) for row in block.rows for value in row.packed)])

    def report(self, expired: int = 0, replaced: int = 0, kept: int = 0) -> BackupReport:
        counts = len(self.stores), self.rows["values"], self.rows["fences"], self.rows["once"]
        return BackupReport(*counts, expired, replaced, kept, tuple(self.warnings))


async def export_archive(
    file: File, blocks: AsyncIterator[Block], progress: Progress | None, *, allow_empty: bool = False
) -> BackupReport:
    """Write ``blocks`` to ``file`` as an archive, and return a report of its contents.

    Raises `ArchiveError`. Errors from iterating over ``blocks`` propagate.
    """
    name, contents = name_of(file, "write"), _Contents()
    async with _opened(writing(file), name, "write") as opened:
        writer = ArchiveWriter(opened)
        async for block in blocks:
            contents.add(block)
            if block.rows or block.kind == "end":
                with explained(name, "write"):
                    await in_thread(partial(writer.write, block))
            if progress is not None:
                done = contents.rows["values"]
                progress(done, done if block.kind == "end" else max(done, contents.header.keys))
        if not (allow_empty or contents.rows["values"]) and await in_thread(partial(_has_more, file, contents)):
            raise ArchiveError(
                f"the stores are empty, and {name} is a backup with data, so it was not replaced. Check that this is the"
                " right cluster. To replace it anyway, pass allow_empty=True, or --allow-empty on the command line"
            )
    return contents.report()


def _has_more(file: File, contents: _Contents) -> bool:
    """Return whether ``file`` is an existing archive with a kind of data that the new export, ``contents``, lacks.

    The kinds are values, fences and `Node.once` records. A file that cannot be read also gives True, unless it is
    damaged. This function blocks.
    """
    if not isinstance(file, (str, PathLike)) or not Path(file).expanduser().is_file():
        return False
    try:
        with explained(str(file), "read"), reading(file) as opened:
            return any(kind in _MAX_ROWS and not contents.rows[kind] for kind, _ in read_blocks(opened, str(file)))
    except ArchiveError as error:
        return error.reason != "damaged"  # a file that is unreadable here may still be a good backup


async def import_archive(
    file: File, target: Target, progress: Progress | None, *, keep_existing: bool, copies: Mapping[str, int]
) -> BackupReport:
    """Verify an archive, and write it to a cluster. ``copies`` gives some stores another number of copies."""
    name, contents = name_of(file, "read"), _Contents()
    if not isinstance(copies, Mapping):
        raise ConfigError(f"copies is {copies!r:.80}: it must map the names of stores to numbers")

    async with _opened(reading(file), name, "read") as opened:
        # First pass: verify the whole archive, and make sure that the cluster can take it.
        async for block in _blocks(opened, name, copies):
            contents.add(block)
        names = Counter(store for store, _ in contents.stores)
        if unknown := copies.keys() - names.keys():
            raise ConfigError(f"copies names {min(unknown)!r:.80}, and {name} has no such store; nothing was written")
        needs_locks = bool(contents.rows["once"] or contents.rows["fences"])
        accepted = await target.check(sorted(contents.stores), contents.largest, needs_locks=needs_locks)
        if accepted.why_no_locks and contents.rows["once"]:
            raise ConfigError(
                f"{name} has {contents.rows['once']:,} records of `once`, which this node cannot keep:"
                f" {accepted.why_no_locks}. Their jobs would run again. Give the cluster locks first, as with"
                " voters, an etcd or a database; nothing was written"
            )

        # Second pass: write it.
        try:
            blocks = _blocks(opened, name, copies)
            written = await _write_all(blocks, target, contents, accepted, progress, keep_existing=keep_existing)
            await target.finish(sorted(names))
        except Exception as error:
            error.add_note("the import is incomplete: repeat it")
            raise

    contents.warnings += _warnings(names, accepted, written)
    return contents.report(written.expired, written.replaced, written.kept)


async def _write_all(
    blocks: AsyncIterator[Block],
    target: Target,
    contents: _Contents,
    accepted: ImportCheck,
    progress: Progress | None,
    *,
    keep_existing: bool,
) -> Written:
    expired = replaced = kept = done = 0
    conflicts: list[tuple[str, str]] = []
    locks = not accepted.why_no_locks
    async for kind, rows in blocks:
        if kind in _MAX_ROWS:
            for some in split(rows, _MAX_ROWS[kind], accepted.block_size):
                written = await target.write(
                    Block(kind, some), contents.header.created, keep_existing=keep_existing, locks=locks
                )
                expired, replaced, kept = expired + written.expired, replaced + written.replaced, kept + written.kept
                conflicts += written.conflicts
        done += len(rows) if kind == "values" else 0
        if progress is not None:
            progress(done, contents.rows["values"])
    return Written(expired, replaced, kept, conflicts)


def _warnings(names: Counter[str], accepted: ImportCheck, written: Written) -> Iterator[str]:
    if accepted.why_no_locks:
        yield (
            f"lock tokens were not imported, because this node has no locks: {accepted.why_no_locks}."
            " If you configure locks later, import again and keep the existing keys"
        )
    if conflicts := written.conflicts:
        named = ", ".join(f"{key!r:.80} in {store!r}" for store, key in conflicts[:_MAX_NAMED])
        more = f" and {len(conflicts) - _MAX_NAMED:,} more" if len(conflicts) > _MAX_NAMED else ""
        yield f"only the latest of several conflicting values was imported for {named}{more}"
    for store in sorted(store for store, count in names.items() if count > 1):
        yield f"store {store!r} is in the archive under several numbers of copies; a database keeps them as one store"


async def _blocks(file: IO[bytes], name: str, copies: Mapping[str, int]) -> AsyncIterator[Block]:
    """Read an archive from its start."""
    with explained(name, "read"):
        await in_thread(partial(file.seek, 0))
        blocks = read_blocks(file, name)
        while (block := await in_thread(lambda: next(blocks, None))) is not None:
            if copies and block.kind in {"values", "fences"}:
                block = Block(
                    block.kind, [row._replace(copies=copies.get(row.store, row.copies)) for row in block.rows]
                )
            yield block


@asynccontextmanager
async def _opened(opening: AbstractContextManager[IO[bytes]], name: str, action: str) -> AsyncIterator[IO[bytes]]:
    """Open and close a file outside the event loop."""
    with explained(name, action):
        file = await in_thread(opening.__enter__)
    try:
        yield file
    except BaseException:
        with suppress(OSError):  # the first error is the one to report
            opening.__exit__(*sys.exc_info())  # only discards the file; a cancelled task must not wait for a thread
        raise
    with explained(name, action):
        await in_thread(partial(opening.__exit__, None, None, None))
