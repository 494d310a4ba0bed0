"""Detects a damaged or missing write-ahead log (WAL), which SQLite does not report.

SQLite reads a WAL up to its first invalid frame and ignores the rest, because that is what a write torn by a crash
looks like. So one flipped bit silently drops every later commit. Two checks distinguish damage from a crash:

- `has_lost_commits` looks for a complete transaction after the invalid one. Each commit is synced before the next one
  begins, so a crash can only tear the last.
- A `Witness` records outside the database how many commits it has. This also detects damage in the last transaction,
  and a WAL that is truncated or missing.

The layout of a WAL is described in section 4 of https://www.sqlite.org/fileformat2.html.
"""

import os
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple, TypeAlias
from zlib import crc32

_Sum: TypeAlias = tuple[int, int]

_HEADER = struct.Struct(">I12x8sII")  # magic number, salt, checksum
_FRAME = struct.Struct(">4xI8sII")  # pages in the database (0 unless the frame commits), salt, checksum
_BYTE_ORDERS = {0x377F0682: "<", 0x377F0683: ">"}  # of the words that are summed, by magic number
_NATIVE = "<" if sys.byteorder == "little" else ">"
_RECORD = struct.Struct(">IQ")  # of a witness: checksum of the file's id, commits; a checksum of both follows
_SYNC_INTERVAL = 256  # commits between two syncs of a witness


class _Frame(NamedTuple):
    is_valid: bool
    """Whether the frame continues the checksum that is stored in the previous frame."""
    commits: bool
    page: bytes


def has_lost_commits(wal: Path, page_size: int) -> bool:
    """Return whether SQLite would ignore committed transactions in a WAL, which must not be written meanwhile."""
    with wal.open("rb") as file:
        is_broken = False
        commit: _Frame | None = None  # the end of the broken transaction, while valid frames follow it
        for frame in _frames(file, page_size):
            if not frame.is_valid:
                is_broken, commit = True, None
            if is_broken and frame.commits:
                if commit is not None and frame.page != commit.page:  # SQLite may repeat a frame to fill a sector
                    return True
                commit = frame
    return False


def _frames(file: BinaryIO, page_size: int) -> Iterator[_Frame]:
    """Read the frames of a WAL. An invalid header counts as an invalid frame."""
    header = file.read(_HEADER.size).ljust(_HEADER.size, b"\0")
    magic, salt, first, second = _HEADER.unpack(header)
    order, previous = _BYTE_ORDERS.get(magic, _NATIVE), (first, second)
    has_header = magic in _BYTE_ORDERS and _checksum(header[:24], order, (0, 0)) == previous
    yield _Frame(has_header, False, b"")
    while len(frame := file.read(_FRAME.size + page_size)) == _FRAME.size + page_size:
        pages, frame_salt, first, second = _FRAME.unpack_from(frame)
        page = frame[_FRAME.size :]
        is_current = frame_salt == salt or not has_header  # a reused WAL ends in old frames, which have another salt
        is_valid = is_current and _checksum(frame[:8] + page, order, previous) == (first, second)
        yield _Frame(is_valid, pages > 0, page)
        previous = first, second


def _checksum(data: bytes, order: str, previous: _Sum) -> _Sum:
    first, second = previous
    for even, odd in struct.iter_unpack(f"{order}II", data):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second


class Witness:
    """A 16-byte file next to an open database that records a lower bound for its number of commits.

    It is written after each commit but rarely synced, so it may lag after a power failure, but it is never ahead. Like
    the WAL, it is removed when the database is closed cleanly.
    """

    def __init__(self, database: Path, identity: str) -> None:
        self._path = witness_path(database)
        self._identity = crc32(identity.encode())
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        self._recorded = 0

    def record(self, commits: int) -> None:
        """Record a number of commits that are on disk."""
        record = _RECORD.pack(self._identity, commits)
        with suppress(OSError):  # the commit has succeeded, and a witness may lag
            os.pwrite(self._descriptor, record + crc32(record).to_bytes(4), 0)
            if self._recorded % _SYNC_INTERVAL == 0:
                os.fsync(self._descriptor)
        self._recorded += 1

    def close(self, *, keep: bool) -> None:
        """Release the file. ``keep`` syncs it instead of removing it, for a database that still depends on its WAL."""
        with suppress(OSError):
            if keep:
                os.fsync(self._descriptor)
            else:
                self._path.unlink()
        os.close(self._descriptor)


def witness_path(database: Path) -> Path:
    """Return the path of a database's witness."""
    return Path(f"{database}-commits")


def witnessed_commits(database: Path, identity: str) -> int:
    """Return how many commits a database must have; 0 if the witness is missing, torn, or left by an earlier file."""
    try:
        content = witness_path(database).read_bytes()
    except FileNotFoundError:
        return 0
    record = content[: _RECORD.size]
    if len(record) < _RECORD.size or content[_RECORD.size :] != crc32(record).to_bytes(4):
        return 0
    witnessed, commits = _RECORD.unpack(record)
    return int(commits) if witnessed == crc32(identity.encode()) else 0
