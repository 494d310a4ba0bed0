"""A sqlite file that one connection has for itself.

On POSIX, sqlite's own locks belong to the process, which loses them when it closes *any* descriptor of the file: after
a backup job in the same process has copied it, for example. A second process could then open the file, and writes would
be lost. So the file is locked here with a lock that belongs to one descriptor, and sqlite takes no locks of its own.
That lock conflicts with those of sqlite, so it also keeps out earlier releases and other programs.

======================  ==========================================================================
Linux                   an open file description lock (``F_OFD_SETLK`` in fcntl(2))
macOS, BSD              flock(2), which conflicts with the locks of sqlite there
Linux without the lock  flock(2) and sqlite's own locks, which do not know of each other there
Windows                 sqlite's own locks, which belong to a handle
======================  ==========================================================================
"""

import errno
import os
import sqlite3
import struct
import sys
import threading
from contextlib import suppress
from pathlib import Path

from clusterkit.disk.sqlite import connect, lock_deadline
from clusterkit.forks import keep_from_children
from clusterkit.runtime import machine_time

_PAUSE = threading.Event()  # never set: a thread waits for it between two attempts


class ExclusiveFile:
    """A locked file and its connection, ``db``. The caller sets ``PRAGMA locking_mode = EXCLUSIVE`` on it.

    The file must exist. Raises `OSError` and `sqlite3.Error`; if the file is in use, that is sqlite's SQLITE_BUSY.
    With ``wait`` it first allows another process a moment to release the file.
    The lock ends with its process, and forked children do not keep it.
    """

    def __init__(self, path: Path, *, wait: bool = True) -> None:
        self._descriptor = -1
        if os.name == "posix":
            with suppress(PermissionError):  # then this process cannot write to it either, which sqlite reports
                self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            replaces_locks = self._descriptor >= 0 and _wait_for_lock(self._descriptor, wait=wait)
            self.db = connect(path, locks=not replaces_locks)
        except BaseException:
            self._unlock()
            raise
        keep_from_children(self)

    def fileno(self) -> int:
        """Return the descriptor that holds the lock; -1 if there is none."""
        return self._descriptor

    def close(self) -> None:
        """Close the connection, then release the lock. May be called twice."""
        try:
            self.db.close()
        finally:
            self._unlock()

    def __del__(self) -> None:
        self._unlock()  # sqlite, too, releases a connection that nobody has closed

    def _unlock(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


def _wait_for_lock(descriptor: int, *, wait: bool) -> bool:
    deadline = lock_deadline()
    while True:
        try:
            return _lock(descriptor)
        except (BlockingIOError, PermissionError):
            if not wait or machine_time() > deadline:
                busy = sqlite3.OperationalError("database is locked")
                busy.sqlite_errorcode = sqlite3.SQLITE_BUSY
                raise busy from None
            _PAUSE.wait(0.01)


def _lock(descriptor: int) -> bool:
    """Lock a whole file without waiting. Return whether the lock conflicts with those of sqlite."""
    import fcntl  # noqa: PLC0415 - POSIX only

    is_linux = sys.platform == "linux"
    if is_linux and hasattr(fcntl, "F_OFD_SETLK"):
        try:
            # A `struct flock` that begins with its type. All other fields are 0, which means the whole file.
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("h", fcntl.F_WRLCK).ljust(64, b"\0"))
            return True
        except OSError as error:
            if error.errno != errno.EINVAL:  # some sandboxes do not have this lock
                raise
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return not is_linux
