"""The lock that the writers of a shared SQLite file take in turn: ``<file>-lock``.

SQLite before 3.51.3 can corrupt a WAL database when two connections write or checkpoint at the same instant
(https://sqlite.org/wal.html, "The WAL-Reset Bug"). A checkpoint runs inside the commit that triggers it, so a lock
around each transaction keeps them all apart. Closing a connection needs no lock, because it checkpoints only when it is
the last connection to the database.

The bug needs a checkpoint that begins when another checkpoint has already copied the whole log. Under the lock, each
checkpoint follows a commit that no other checkpoint has copied. So a connection that never checkpoints may safely write
without the lock.

The operating system releases the lock when the process exits. All functions block.
"""

import os
import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from clusterkit.base.contexts import contextmanager
from clusterkit.base.system.forks import keep_from_children
from clusterkit.runtime import machine_time

try:
    import fcntl
except ImportError:  # Windows, where only SQLite's own locks apply
    fcntl = None  # type: ignore[assignment]

_PAUSE = threading.Lock()  # never released: threads sleep on it between two attempts
_PAUSE.acquire()
_FIRST_PAUSE, _LAST_PAUSE = 0.0001, 0.002  # seconds
_PAUSE_GROWTH = 1.05  # slow, because the longer the pauses of a process, the more often others overtake it
_GIVE_WAY_AFTER = 0.00015  # seconds: a waiter whose pause has grown beyond this asks others to give way
_LONG_PAUSE = 0.0005  # seconds: the pause of a process that gives way
_GIVE_WAY, _FLAG_AT = b" ", 10  # this byte replaces the newline after the process id
_LISTED = Path("/proc/locks")
_IS_LISTED = _LISTED.exists()  # then a holder need not record its process id


class Busy(TimeoutError):
    """Another process has kept the lock for too long."""


class WriterLock:
    """One connection's handle to the write lock of a file. Use it from one thread at a time. Raises `OSError`."""

    def __init__(self, database: Path) -> None:
        self.path = Path(f"{os.path.realpath(database)}-lock")
        self._descriptor = -1
        self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, _mode_of(database))
        self._pid = b"%10d\n" % os.getpid()
        keep_from_children(self)

    def fileno(self) -> int:
        """Return the descriptor; -1 when it is closed."""
        return self._descriptor

    @contextmanager
    def held(self, timeout: float | None = None) -> Iterator[None]:
        """Hold the lock during a block. After ``timeout`` seconds, raise `Busy`, which names the holder."""
        try:
            self.acquire(timeout)
            yield
        finally:
            self.release()

    def acquire(self, timeout: float | None = None) -> None:
        """Take the lock, as `held` does. Call `release` even if this fails, because an interrupt may come at any time."""
        if fcntl is None:
            return
        if timeout is None:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX)
        else:
            self._poll(machine_time() + timeout)
        if not _IS_LISTED:
            self._note(self._pid, 0)

    def _note(self, text: bytes, offset: int) -> None:
        with suppress(OSError):  # a full disk is for SQLite to report
            os.pwrite(self._descriptor, text, offset)

    def release(self) -> None:
        """Release the lock if this handle has it."""
        try:
            if fcntl is not None:
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        except OSError, ValueError:  # a child that was forked meanwhile no longer has the descriptor
            pass

    def _poll(self, deadline: float) -> None:
        """Try to take the lock until ``deadline``.

        A process that writes without a break would always win. So a long waiter sets a flag in the lock file, and the
        next writer that sees the flag pauses first.
        """
        pause, has_asked = _FIRST_PAUSE, False
        if os.pread(self._descriptor, 1, _FLAG_AT) == _GIVE_WAY:
            self._note(b"\n", _FLAG_AT)
            _PAUSE.acquire(timeout=_LONG_PAUSE)
        while True:
            try:
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                if machine_time() > deadline:
                    raise Busy(self.describe_holder()) from error
            else:
                if has_asked:  # or the next writer would give way to nobody. Other waiters ask again
                    self._note(b"\n", _FLAG_AT)
                return
            if has_asked := pause > _GIVE_WAY_AFTER:
                self._note(_GIVE_WAY, _FLAG_AT)
            _PAUSE.acquire(timeout=pause)
            pause = min(_PAUSE_GROWTH * pause, _LAST_PAUSE)

    def describe_holder(self) -> str:
        """Describe the holder of the lock, for the error message of a waiting process. Any thread may call this."""
        pid = self._listed_holder() if _IS_LISTED else self._noted_holder()
        who = f"process {pid}" if pid else "another process"
        return (
            f"{who} holds the write lock {self.path}: if it is suspended, resume or kill it."
            " Otherwise it may itself be waiting for another program that has locked the database"
        )

    def _listed_holder(self) -> str:
        """Return the process id of the holder from ``/proc/locks``; empty if it is not found there.

        Linux knows the holder even if that was suspended before it could record its process id.
        """
        with suppress(OSError):
            listed = rf"^\d+: FLOCK +ADVISORY +WRITE +([1-9]\d*) \w+:\w+:{self.path.stat().st_ino} "
            if found := re.search(listed, _LISTED.read_text(), re.MULTILINE):
                return found[1]
        return ""

    def _noted_holder(self) -> str:
        with suppress(OSError, ValueError):
            return str(int(self.path.read_bytes()))
        return ""

    def close(self) -> None:
        """Close the handle. May be called twice."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def __del__(self) -> None:
        self.close()


def _mode_of(database: Path) -> int:
    """Return the mode for the lock file of a database, which is the mode of the database if that exists.

    Every user who may write to the database also needs its lock.
    """
    try:
        return database.stat().st_mode & 0o666
    except FileNotFoundError:
        return 0o600
