"""`Fence`: rejects writes from a former holder of a lock.

A block that has lost its lock is cancelled, but code without an ``await`` keeps running, and a suspended process does
not notice that time has passed. Each writer therefore presents the fencing token of its lock, and the resource rejects
any token below the highest that it has seen.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path

from clusterkit.base.checks import check_type
from clusterkit.base.contexts import contextmanager
from clusterkit.base.system.forks import no_fork
from clusterkit.core.disk.sqlite import WRITE_TIMEOUT, FileKind, SqliteFile, transaction
from clusterkit.core.disk.writers import WriterLock
from clusterkit.errors import StaleToken, UsageError
from clusterkit.services.locks.lock import Lock

KIND = FileKind(
    name="the file of a Fence",
    application=0x636B6665,  # "ckfe"
    format=1,
    schema="CREATE TABLE fence (name TEXT PRIMARY KEY, token INTEGER NOT NULL) WITHOUT ROWID;",
)


class Fence:
    """Guards a resource, and admits only the latest holder of a lock.

    ``with fence(lock): write()`` raises `StaleToken` if a later holder has already passed the fence, and keeps all
    other writers out while the block runs. Without a ``path``, the fence protects the writes of one process. With a
    ``path``, it keeps the highest tokens in a SQLite file, which covers all processes of a machine and survives a
    restart.

    The block must be short and must not ``await``, because other writers wait for it. Protection begins with the first
    write of the later holder. A resource on another machine needs its own check: send it the `Lock.token` with each
    write, as in ``UPDATE report SET ..., token = :token WHERE token <= :token``.

    >>> fence = Fence()
    >>> with fence.admit("report", 7): pass
    >>> with fence.admit("report", 6): pass
    Traceback (most recent call last):
    clusterkit.errors.StaleToken: token 6 of lock 'report' is stale: a holder with token 7 has already passed this fence
    """

    def __init__(self, path: str | os.PathLike[str] | None = None) -> None:
        self._file: SqliteFile | None = None
        self._highest: dict[str, int] = {}
        self._inside = threading.Lock()
        self._thread = 0  # the thread that is inside the fence
        check_type("path", path, str | os.PathLike | None, "a path")
        if path is not None:
            path = Path(path).resolve()
            with KIND.explained(path):
                self._file = SqliteFile.open_shared(path, KIND)
                self._writers = WriterLock(path)

    def __call__(self, lock: Lock) -> AbstractContextManager[None]:
        """Admit a holder: ``with fence(lock):``. Raises `StaleToken`, or `LockLost` if the lock is known to be lost."""
        lock.check()
        return self.admit(lock.name, lock.token)

    @contextmanager
    def admit(self, name: str, token: int) -> Iterator[None]:
        """Admit the holder of a token, for example one that arrived in a message. Raises `StaleToken`."""
        if self._thread == threading.get_ident():
            raise UsageError("this fence is already entered: its block must be short, and must not await anything")
        with self._inside:
            self._thread = threading.get_ident()
            try:
                with self._raised(name, token):
                    yield
            finally:
                self._thread = 0

    def _raised(self, name: str, token: int) -> AbstractContextManager[None]:
        """Record ``token`` as the highest token of the lock ``name``, or raise `StaleToken` if it is lower than that.

        Return the context manager for the fence's block. If the fence has a file, it keeps other processes out.
        """
        if (file := self._file) is None:
            _compare(name, token, self._highest.get(name, 0))
            self._highest[name] = token
            return nullcontext()
        if file.closed:
            raise UsageError(f"the fence at {file.path} is closed, or was opened before this process was forked")
        with KIND.explained(file.path), self._writers.held(WRITE_TIMEOUT), transaction(file.db):
            _compare_stored(file, name, token)
            file.db.execute("INSERT OR REPLACE INTO fence VALUES (?, ?)", (name, token))
        return self._alone(file, name, token)

    @contextmanager
    def _alone(self, file: SqliteFile, name: str, token: int) -> Iterator[None]:
        """Keep other processes out of the fence while the block runs. Raises `StaleToken` if a higher token came first.

        The caller has already committed ``token`` to the file, so that it is kept if this process dies in the block.
        """
        with ExitStack() as stack:
            with KIND.explained(file.path):
                stack.enter_context(self._writers.held(WRITE_TIMEOUT))
                file.db.execute("BEGIN IMMEDIATE")  # on Windows, this is the only lock between processes
                stack.callback(_roll_back, file)
                _compare_stored(file, name, token)
            yield

    def close(self) -> None:
        """Close the file. May be called twice."""
        if self._file is not None:
            with no_fork:
                self._file.close()
            self._writers.close()


def _roll_back(file: SqliteFile) -> None:
    if not file.closed:  # in a child that was forked inside the block, the transaction is its parent's
        with no_fork:
            file.db.execute("ROLLBACK")


def _compare_stored(file: SqliteFile, name: str, token: int) -> None:
    row = file.db.execute("SELECT token FROM fence WHERE name = ?", (name,)).fetchone()
    _compare(name, token, row[0] if row else 0)


def _compare(name: str, token: int, highest: int) -> None:
    if token < highest:
        raise StaleToken(
            f"token {token} of lock {name!r} is stale: a holder with token {highest} has already passed this fence"
        )
