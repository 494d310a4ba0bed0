"""`Fence`: refuses what a former holder of a lock still writes.

A block that has lost its lock is cancelled, but code that does not wait runs on, and a stopped process does not know the time.
So whoever writes shows the token of its lock, and the resource refuses tokens below the highest that it has seen.
"""

import os
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path

from clusterkit.disk.sqlite import never_close, transaction
from clusterkit.disk.writers import WriterLock
from clusterkit.errors import StaleToken, UsageError
from clusterkit.forks import give_up_in_children
from clusterkit.locks.files import SharedFileKind, explained, open_file, write_lock
from clusterkit.locks.lock import Lock

KIND = SharedFileKind(
    "a Fence",
    0x636B6665,  # "ckfe"
    1,
    "CREATE TABLE fence (name TEXT PRIMARY KEY, token INTEGER NOT NULL) WITHOUT ROWID;",
)


class Fence:
    """Stands before a resource, and lets only the latest holder of a lock in.

    ``with fence(lock): write()`` raises `StaleToken` if a later holder has been in, and lets nobody else in while the block
    runs. Without a ``path`` it protects what one process writes. With one, it keeps the highest tokens in a sqlite file, for
    all processes of a machine, and after a restart.

    The block must be short and without ``await``: others wait for its end. Protection begins with the first write of the later
    holder. A resource on another machine needs a check of its own: send it the `Lock.token` with each write, as in
    ``UPDATE report SET ..., token = :token WHERE token <= :token``.

    >>> fence = Fence()
    >>> with fence.admit("report", 7): pass
    >>> with fence.admit("report", 6): pass
    Traceback (most recent call last):
    clusterkit.errors.StaleToken: token 6 of lock 'report' is old: its holder with token 7 has been here
    """

    def __init__(self, path: str | os.PathLike[str] | None = None) -> None:
        self._path = None if path is None else Path(path).resolve()
        self._db: sqlite3.Connection | None = None
        self._highest: dict[str, int] = {}
        self._inside = threading.Lock()
        self._thread = 0  # that is inside
        if self._path is not None:
            with explained(self._path):
                self._db = open_file(self._path, KIND)
                self._writers = WriterLock(self._path)
            give_up_in_children(self)

    def __call__(self, lock: Lock) -> AbstractContextManager[None]:
        """Let a holder in: ``with fence(lock):``. Raises `StaleToken`, and `LockLost` if it knows that its lock is lost."""
        lock.check()
        return self.admit(lock.name, lock.token)

    @contextmanager
    def admit(self, name: str, token: int) -> Iterator[None]:
        """Let the holder of a token in, for a token that came with a message. Raises `StaleToken`."""
        if self._thread == threading.get_ident():
            raise UsageError("somebody is inside of this fence: its block must be short, and must not await anything")
        with self._inside:
            self._thread = threading.get_ident()
            try:
                with self._raised(name, token):
                    yield
            finally:
                self._thread = 0

    def _raised(self, name: str, token: int) -> AbstractContextManager[None]:
        """Remember a token, which must be the highest, before the block; return what keeps other processes out."""
        if self._path is None:
            _compare(name, token, self._highest.get(name, 0))
            self._highest[name] = token
            return nullcontext()
        if self._db is None:
            raise UsageError(f"the fence at {self._path} is closed, or was opened before this process was forked")
        with explained(self._path), write_lock(self._writers), transaction(self._db):
            self._compare_stored(name, token)
            self._db.execute("INSERT OR REPLACE INTO fence VALUES (?, ?)", (name, token))
        return self._alone(name, token)

    @contextmanager
    def _alone(self, name: str, token: int) -> Iterator[None]:
        """Keep other processes out. The token is on disk already, for the case that this process dies inside."""
        assert self._db is not None
        assert self._path is not None
        with ExitStack() as stack:
            with explained(self._path):
                stack.enter_context(write_lock(self._writers))
                self._db.execute("BEGIN IMMEDIATE")  # earlier releases know only this lock
            stack.callback(self._db.execute, "ROLLBACK")
            self._compare_stored(name, token)
            yield

    def _compare_stored(self, name: str, token: int) -> None:
        assert self._db is not None
        row = self._db.execute("SELECT token FROM fence WHERE name = ?", (name,)).fetchone()
        _compare(name, token, row[0] if row else 0)

    def close(self) -> None:
        """Close the file. May be called twice."""
        if self._db is not None:
            self._db.close()
            self._writers.close()
            self._db = None

    def give_up(self) -> None:
        """Become closed in a forked child, without closing sqlite."""
        if self._db is not None:
            never_close(self._db)
            self._db = None


def _compare(name: str, token: int, highest: int) -> None:
    if token < highest:
        raise StaleToken(f"token {token} of lock {name!r} is old: its holder with token {highest} has been here")
