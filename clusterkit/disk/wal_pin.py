"""Keeps other processes from discarding the write-ahead log of a shared SQLite file while this process uses it.

SQLite marks a database as in use with POSIX locks, and a process loses those when it closes *any* descriptor of the
file, for example after a backup job in a web worker has copied the folder. The next process to close the database would
then delete the log, including this process's later writes. We therefore lock the same bytes again, with locks that
belong to one descriptor. Only Linux has such locks. Elsewhere the owner calls `WalPin.renew` before it uses the
database, which takes SQLite's locks again, and notices if that is too late.

The offsets are in https://sqlite.org/fileformat.html ("The Lock-Byte Page") and in SQLite's os_unix.c (UNIX_SHM_DMS).
"""

import os
import struct
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from clusterkit.core.contexts import contextmanager
from clusterkit.disk.inherited import id_of
from clusterkit.system.forks import run_in_children

_RANGES = {"": (0x40000002, 510), "-shm": (128, 1)}  # the first byte and the length, by the suffix of the file
_READ_VERSION = 19  # the offset of the byte in the header that is 2 in WAL mode, and otherwise 1


class _Pins:
    """This process's descriptors, by device and inode. Closing one would drop the locks of its other connections."""

    def __init__(self) -> None:
        self.descriptors: dict[tuple[int, int], list[int]] = {}
        self.forget()

    def forget(self) -> None:
        """Reset the state in a forked child, which must not keep its parent's locks."""
        for descriptors in self.descriptors.values():
            for descriptor in descriptors:
                os.close(descriptor)
        self.guard = threading.Lock()
        self.descriptors = {}
        self.users: Counter[tuple[int, int]] = Counter()
        self.fragile: set[tuple[int, int]] = set()  # the files that have only POSIX locks
        self.lost: set[tuple[int, int]] = set()  # those whose log another process has removed meanwhile


_PINS = _Pins()
run_in_children(_PINS.forget, closes_files=True)


class WalPin:
    """Pins a database in WAL mode that a connection of this process has read. Raises `OSError`."""

    def __init__(self, path: Path) -> None:
        status = path.stat()
        self._file: tuple[int, int] | None = status.st_dev, status.st_ino
        self._index = Path(f"{path}-shm")
        with _PINS.guard:
            if not _PINS.users[self._file]:
                descriptors = _PINS.descriptors.setdefault(self._file, [])
                _PINS.fragile.discard(self._file)
                for suffix, (first, length) in _RANGES.items():
                    descriptors.append(os.open(f"{path}{suffix}", os.O_RDONLY))
                    if not _lock(descriptors[-1], first, length, is_held=True):
                        _PINS.fragile.add(self._file)
            _PINS.users[self._file] += 1
            self.is_fragile = self._file in _PINS.fragile
            """Whether it needs `renew`."""

    @property
    def is_lost(self) -> bool:
        """Whether `renew` has come too late. Closing a connection could then remove the log that others have begun."""
        return self._file in _PINS.lost

    def renew(self) -> bool:
        """Take SQLite's locks again while a connection is open. Return False if its log was removed meanwhile.

        Raises `BlockingIOError` or `PermissionError` while another process is removing or rebuilding the log.
        """
        import fcntl  # noqa: PLC0415 - POSIX only

        with _PINS.guard:
            if self._file is not None:
                descriptors = _PINS.descriptors[self._file][-len(_RANGES) :]
                for descriptor, (first, length) in zip(descriptors, _RANGES.values(), strict=True):
                    fcntl.lockf(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, length, first)
                if id_of(descriptors[-1]) != id_of(self._index):
                    _PINS.lost.add(self._file)
        return not self.is_lost

    def follow(self) -> None:
        """Pin the current log, when a connection has opened after all were closed."""
        with _PINS.guard:
            if self._file is not None and not self.is_lost:
                descriptors = _PINS.descriptors[self._file]
                if id_of(descriptors[-1]) != id_of(self._index):
                    former, descriptors[-1] = descriptors[-1], os.open(self._index, os.O_RDONLY)
                    os.close(former)

    @contextmanager
    def released(self) -> Iterator[None]:
        """Release the pin. Close the connections in the block, so that the last one anywhere removes the log."""
        with _PINS.guard:
            descriptors = []
            if self._file is not None:
                _PINS.users[self._file] -= 1
                if not _PINS.users[self._file]:
                    del _PINS.users[self._file]
                    descriptors = _PINS.descriptors.pop(self._file, [])
                self._file = None
            for descriptor in descriptors:
                _lock(descriptor, 0, 0, is_held=False)
            try:
                yield
            finally:
                for descriptor in descriptors:
                    os.close(descriptor)


def has_foreign_log(path: Path) -> bool:
    """Return whether a database that is not in WAL mode has a log, which SQLite would apply to it all the same.

    That happens when a backup has taken the place of a file that was in use. Raises `OSError`.
    """
    with _PINS.guard, suppress(FileNotFoundError):
        status = path.stat()
        if Path(f"{path}-wal").stat().st_size:
            descriptors = _PINS.descriptors.setdefault((status.st_dev, status.st_ino), [])
            if not descriptors:
                descriptors.append(os.open(path, os.O_RDONLY))  # it is closed with the last pin
            return os.pread(descriptors[0], 1, _READ_VERSION) == b"\1"
    return False


def _lock(descriptor: int, first: int, length: int, *, is_held: bool) -> bool:
    import fcntl  # noqa: PLC0415 - POSIX only

    kind = fcntl.F_RDLCK if is_held else fcntl.F_UNLCK
    with suppress(OSError, AttributeError):  # some sandboxes do not have these locks
        if sys.platform == "linux":
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, os.SEEK_SET, first, length, 0))
            return True
    return False
