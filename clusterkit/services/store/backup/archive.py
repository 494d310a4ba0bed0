"""The file of a backup: a path, or the caller's binary file object. docs/contributing/design/store.md has format 1.

An archive is a line with the format, and then blocks. Each block has a digest that also covers everything before it, and the
last block says that it is the last. So a changed, missing, repeated or truncated block is found.

All functions block.
"""

import errno
import gzip
import io
import os
import re
import shutil
import tempfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from hashlib import sha256
from math import isfinite
from pathlib import Path
from typing import IO, Any, Literal, NamedTuple, TypeAlias, cast

import msgpack

from clusterkit.base.contexts import contextmanager
from clusterkit.core.disk.replacing import replace_file
from clusterkit.core.disk.sqlite import sync_directory
from clusterkit.errors import ArchiveError, ConfigError
from clusterkit.services.store.limits import check_key
from clusterkit.services.store.protocol.fencing import check_fence

FORMAT = 1
_START = b"clusterkit archive %d\n" % FORMAT
_DIGEST = 16  # bytes
_MAX_BLOCK = 64 << 20  # bytes; a damaged length must not exhaust the memory
_ROW = 128  # bytes of a row, at most, not counting its key or lock name and its values
_GZIP = b"\x1f\x8b"  # the first bytes of a compressed file

File: TypeAlias = str | os.PathLike[str] | IO[bytes]


class Header(NamedTuple):
    """The only row of the first block."""

    created: float
    """The Unix time at which the export began."""
    ring: str
    keys: int
    """How many keys the stores had then, for a progress bar."""


class Value(NamedTuple):
    """A key with its value."""

    store: str
    copies: int
    key: str
    packed: Sequence[bytes]
    """The value, and then its siblings."""
    expires: float | None
    """In Unix time."""


class SavedFence(NamedTuple):
    """The highest token that a store has seen of a lock."""

    store: str
    copies: int
    lock: str
    token: int


class Once(NamedTuple):
    """The record that a job of `Node.once` has finished. ``done`` is the Unix time at which it did."""

    name: str
    done: float


class Block(NamedTuple):
    """Rows of one kind. The rows of "warnings" are strings, and "end" has none."""

    kind: Literal["header", "once", "values", "fences", "warnings", "end"]
    rows: Sequence[Any]


def split[Row: (Value, SavedFence, Once)](rows: Iterable[Row], max_rows: int, max_bytes: int) -> Iterator[list[Row]]:
    """Split ``rows`` into lists of at most ``max_rows`` rows and ``max_bytes`` bytes, so that each fits into a message.

    A row that is larger than ``max_bytes`` gets a list to itself.
    """
    some: list[Row] = []
    size = 0
    for row in rows:
        own = _ROW + sum(len(field.encode()) for field in row if isinstance(field, str))
        own += sum(map(len, row.packed)) if isinstance(row, Value) else 0
        if some and (len(some) == max_rows or size + own > max_bytes):
            yield some
            some, size = [], 0
        some.append(row)
        size += own
    if some:
        yield some


def pack_block(block: Block) -> bytes:
    """Pack a block for a file or a message."""
    packed: bytes = msgpack.packb(block)
    return packed


def unpack_block(packed: bytes) -> Block:
    """Read the output of `pack_block`, and check every row. Raises `ValueError`."""
    match msgpack.unpackb(packed):
        case ["header" as kind, [_] as rows] | ["end" as kind, [] as rows]:
            pass
        case ["once" | "values" | "fences" | "warnings" as kind, list(rows)]:
            pass
        case _:
            raise ValueError("a block is of no known kind")
    try:
        return Block(kind, [_unpack_row(kind, row) for row in rows])
    except ConfigError as error:
        raise ValueError(str(error)) from error


def _unpack_row(kind: str, row: Any) -> Any:
    match kind, row:
        case "values", [str(store), int(copies), str(key), [_, *_] as packed, float() | None as expires] if all(
            isinstance(value, bytes) for value in packed
        ) and isfinite(expires or 0.0):
            return Value(store, copies, check_key(key), packed, expires)
        case "fences", [str(store), int(copies), str(lock), int(token)]:
            return SavedFence(store, copies, *check_fence((lock, token)))
        case "once", [str(name), float(done)] if isfinite(done):
            return Once(check_fence((name, 1))[0], done)
        case "header", [float(created), str(ring), int(keys)] if isfinite(created):
            return Header(created, ring, keys)
        case "warnings", str(text):
            return text
    raise ValueError(f"invalid row of {kind}: {row!r:.80}")


class ArchiveWriter:
    """Writes blocks to a file. The archive is complete after a block of the kind "end"."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._digest = _START

    def write(self, block: Block) -> None:
        """Append a block."""
        start = _START if self._digest == _START else b""
        packed = pack_block(block)
        self._digest = _next_digest(self._digest, packed)
        rest = b"".join((start, len(packed).to_bytes(4), self._digest, packed))
        while rest:  # an unbuffered file may take only a part
            rest = rest[self._file.write(rest) or len(rest) :]


def read_blocks(file: IO[bytes], name: str) -> Iterator[Block]:
    """Read the blocks of an archive. Raises `ArchiveError` at the first fault; ``name`` is for its message."""
    try:
        _check_start(file.read(len(_START)), name)

        digest, kind = _START, ""
        while kind != "end":
            offset, is_first = file.tell(), not kind
            size, stored = int.from_bytes(_read(file, 4)), _read(file, _DIGEST)
            # An impossible length reads nothing, and so fails the checksum.
            packed = _read(file, size) if size <= _MAX_BLOCK else b""
            if (digest := _next_digest(digest, packed)) != stored:
                raise ValueError(f"the block at byte {offset:,} does not match its checksum")

            block = unpack_block(packed)
            if ((kind := block.kind) == "header") != is_first:
                raise ValueError("its header is missing or repeated")
            yield block

        if file.read(1):
            raise ValueError("there is more data after its end")
    except EOFError as error:
        text = f"{name} is truncated or damaged: it ends before its last block. Copy it again, or use another backup"
        raise ArchiveError(text, reason="damaged") from error
    except (ValueError, zlib.error) as error:
        raise _damaged(name, error) from error


def _damaged(name: str, error: Exception) -> ArchiveError:
    return ArchiveError(f"{name} is damaged: {error}. Copy it again, or use another backup", reason="damaged")


def _check_start(start: bytes, name: str) -> None:
    if start == _START:
        return
    if not start:
        raise ArchiveError(f"{name} is empty: the export or the copy has failed", reason="damaged")
    if _START.startswith(start):
        raise EOFError
    if (found := re.match(rb"clusterkit archive (\d+)", start)) and int(found[1]) > FORMAT:
        text = f"{name} has format {int(found[1])}, and this clusterkit reads format {FORMAT}: upgrade clusterkit"
        raise ArchiveError(text, reason="format")
    if b"clusterki" in start.replace(b"\0", b""):
        text = f"{name} is damaged: it may have been converted as text. Copy it again as a binary file"
        raise ArchiveError(text, reason="damaged")
    raise ArchiveError(f"{name} is not an archive written by `clusterkit store export`", reason="damaged")


def _read(file: IO[bytes], size: int) -> bytes:
    if len(data := file.read(size)) < size:
        raise EOFError
    return data


def _next_digest(previous: bytes, packed: bytes) -> bytes:
    digest = sha256(previous)
    digest.update(packed)
    return digest.digest()[:_DIGEST]


def name_of(file: File, method: str) -> str:
    """Return the name of ``file`` for error messages.

    Raises `ConfigError` unless ``file`` is a path, or a binary file object that has ``method``, such as "read".
    """
    if isinstance(file, (str, os.PathLike)):
        return os.fspath(file)
    if isinstance(file, io.TextIOBase) or not hasattr(file, method):
        raise ConfigError(f"an archive is a path or a file opened in binary mode, not {file!r:.80}")
    return name if isinstance(name := getattr(file, "name", None), str) else "the archive"


@contextmanager
def explained(name: str, action: str) -> Iterator[None]:
    """Convert I/O and gzip errors in the ``with`` block to an `ArchiveError` that mentions the file ``name``."""
    try:
        yield
    except gzip.BadGzipFile as error:
        raise _damaged(name, error) from error
    except OSError as error:
        reason = "full" if error.errno in {errno.ENOSPC, errno.EDQUOT} else "unusable"
        raise ArchiveError(f"cannot {action} {name}: {error.strerror or error}", reason=reason) from error


@contextmanager
def writing(file: File) -> Iterator[IO[bytes]]:
    """Open a file for writing. A path is replaced only when the block succeeds, and compressed if it ends in ``.gz``."""
    if not isinstance(file, (str, os.PathLike)):
        yield file
        file.flush()
        return
    path = Path(file).expanduser()
    with ExitStack() as stack:
        is_special = path.exists() and not path.is_file()  # a pipe or a device cannot be replaced
        opened = stack.enter_context(path.open("wb") if is_special else _replacing(path.resolve()))
        if path.suffix == ".gz":
            opened = cast("IO[bytes]", stack.enter_context(gzip.GzipFile("", "wb", 6, opened)))
        yield opened


@contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    with replace_file(path, mode=0o600) as file:
        yield file
    sync_directory(path.parent)


@contextmanager
def reading(file: File) -> Iterator[IO[bytes]]:
    """Open an archive, compressed or not, so that ``seek(0)`` returns to its start. A stream is copied to a temporary file."""
    with ExitStack() as stack:
        opened = (
            stack.enter_context(Path(file).expanduser().open("rb")) if isinstance(file, (str, os.PathLike)) else file
        )
        if not (hasattr(opened, "seekable") and opened.seekable() and opened.tell() == 0):
            spooled = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(opened, spooled)
            opened = spooled
            opened.seek(0)
        is_compressed = opened.read(len(_GZIP)) == _GZIP
        opened.seek(0)
        yield (
            cast("IO[bytes]", stack.enter_context(gzip.GzipFile("", "rb", fileobj=opened))) if is_compressed else opened
        )
