"""The state directory: keeps a node's identity and its ring between restarts.

One sqlite file holds the node's name, the last boot that it used (the *incarnation* of `clusterkit.core.identity`), and
the ring as the node last saw it. With this file a restarted node draws a higher boot whatever its clock says, and finds
its cluster without seeds.

Rules:

- A boot is on disk before it is returned.
- A save replaces the earlier one as a whole: after a crash at any moment, one of the two is there.
- Each row has a digest of its content, so damage is found.
- Any file that is not a valid state file of this node raises a `StateError` that says why, and is not changed. A node
  starts without state only if there was no file.

The file is locked from `StateFile.open` to `StateFile.close` (`clusterkit.disk.exclusive`). In a forked child it
counts as closed. ``clusterkit.pid`` names the process that holds it, for people.

All functions block, for a millisecond or as long as the disk takes to sync. Any thread may call them, one at a time.
"""

import hashlib
import os
import platform
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import msgpack

from clusterkit.core.identity import check_name, draw_incarnation
from clusterkit.disk.exclusive import ExclusiveFile
from clusterkit.disk.sqlite import find_fault, never_close, sync_directory
from clusterkit.errors import StateError, UsageError
from clusterkit.forks import give_up_in_children, no_fork

FORMAT = 1
_APPLICATION = 0x636B6974  # "ckit", which the file's header names as its application
_FILE, _HOLDER, _BEGUN = "clusterkit.sqlite", "clusterkit.pid", "clusterkit.begun"
_READ = "SELECT name, boot, ring, ring_boot, state, digest FROM node"
_WRITE = "INSERT OR REPLACE INTO node VALUES (1, ?, ?, ?, ?, ?, ?)"
_SCHEMA = (
    "CREATE TABLE node (one INTEGER PRIMARY KEY, name TEXT NOT NULL, boot TEXT NOT NULL,"
    " ring TEXT, ring_boot TEXT, state BLOB, digest BLOB NOT NULL)"
)
_OPENED = (  # an addition, which earlier releases do not read
    "CREATE TABLE IF NOT EXISTS opened (file TEXT PRIMARY KEY, times INTEGER NOT NULL, digest BLOB NOT NULL)"
)


@dataclass(frozen=True, slots=True)
class Saved:
    """The saved ring: its ID, the boot of this node in it, and its packed state."""

    ring_id: str
    boot: int
    state: bytes


class StateFile:
    """The open and locked state directory of one node. Create it with `open`, and use it in ``with``."""

    def __init__(self, directory: Path, name: str, file: ExclusiveFile) -> None:
        self.directory = directory
        self.name = name
        self._file = file
        self._db = file.db
        self._busy = threading.Lock()  # a save that was given up may still run when the file is closed
        self._closed = False
        self._boot = 0
        self._saved: Saved | None = None
        give_up_in_children(self)

    @classmethod
    def open(
        cls,
        directory: str | os.PathLike[str],
        name: str,
        *,
        accepts: Callable[[str], bool] | None = None,
        wait: bool = True,
    ) -> Self:
        """Open and lock ``directory``; create it (mode 0700) if only its parent exists.

        The file of another node is opened if ``accepts`` is true for that node's name, and keeps that name. With ``wait``
        another process gets a moment to release the directory.

        Raises `StateError` if it is not a directory or cannot be written, if another process holds it, and if the file
        in it is damaged, another node's, in another format, or not a state file.
        """
        check_name(name)
        where = locate(directory)
        with _explained(where):
            fresh = _prepare(where)
            file = cls(where, name, ExclusiveFile(where / _FILE, wait=wait))
        try:
            with _explained(where):
                file._lock()
                file._load(accepts, fresh=fresh)
                file._sign()
        except BaseException:
            with no_fork:
                file._release()
            raise
        return file

    # -- reading

    @property
    def boot(self) -> int:
        """The last boot that was drawn, 0 if there was none."""
        return self._boot

    @property
    def saved(self) -> Saved | None:
        """The values of the last `save`, in this run or an earlier one; None after `clear`. Costs no I/O."""
        return self._saved

    # -- writing

    def begin(self, wall_ms: int, chance: int, after: int = 0) -> int:
        """Draw the next boot, greater than all earlier ones and than ``after``. It is on disk when this returns.

        For ``wall_ms`` and ``chance`` see `clusterkit.core.identity.draw_incarnation`.
        """
        boot = draw_incarnation(wall_ms, chance, max(self._boot, after))
        self._write(boot, self._saved)
        return boot

    def save(self, ring_id: str, boot: int, state: bytes) -> None:
        """Replace the saved ring. It is on disk when this returns. Saving the same again costs no I/O."""
        saved = Saved(ring_id, boot, bytes(state))
        if saved != self._saved or self._closed:
            self._write(self._boot, saved)

    def clear(self) -> None:
        """Remove the saved ring, but keep the boot: the node left the ring, or was removed."""
        if self._saved is not None or self._closed:
            self._write(self._boot, None)

    def is_latest(self, file: str, opened: int) -> bool:
        """Save how often another file of this directory was opened; return False if it was opened as often before.

        Then it is an older copy of that file, and nothing is saved.
        """
        self._check_open()
        with _explained(self.directory), self._busy:
            self._check_open()
            self._db.execute(_OPENED)
            for known, digest in self._db.execute("SELECT times, digest FROM opened WHERE file = ?", [file]).fetchall():
                if digest != _digest([file, known]):
                    raise _damaged(self.directory, "its content does not match its digest")
                if opened <= known:
                    return False
            row = [file, opened]
            self._db.execute("INSERT OR REPLACE INTO opened VALUES (?, ?, ?)", [*row, _digest(row)])
        return True

    def close(self) -> None:
        """Release the lock. Writes nothing, because `save` did. May be called twice."""
        if self._closed:
            return
        with suppress(OSError):
            (self.directory / _HOLDER).unlink()
        with _explained(self.directory):
            self._release()

    def _release(self) -> None:
        with self._busy:
            self._closed = True
            self._file.close()

    def give_up(self) -> None:
        """Become closed in a forked child, without closing sqlite."""
        if self._closed:
            return
        self._closed = True
        never_close(self._db)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- the file

    def _write(self, boot: int, saved: Saved | None) -> None:
        self._check_open()
        row = [self.name, str(boot), *((saved.ring_id, str(saved.boot), saved.state) if saved else (None, None, None))]
        with _explained(self.directory), self._busy:
            self._check_open()
            self._db.execute(_WRITE, [*row, _digest(row)])  # one statement is one transaction
        self._boot, self._saved = boot, saved

    def _check_open(self) -> None:
        if self._closed:
            raise UsageError(f"the state directory {self.directory} was closed")

    def _lock(self) -> None:
        """Take the lock until the file is closed; this rolls back the journal that a crash left behind."""
        self._db.execute("PRAGMA synchronous = EXTRA")  # syncs the directory too, or a commit may be lost
        self._db.execute("PRAGMA fullfsync = ON")
        self._db.execute("BEGIN EXCLUSIVE")
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")

    def _load(self, accepts: Callable[[str], bool] | None, *, fresh: bool) -> None:
        file = self.directory / _FILE
        empty = file.stat().st_size <= 1  # sqlite takes a file of one byte for an empty one
        if empty and not fresh:
            raise _damaged(self.directory, "it is empty")
        if empty:
            self._create()
        if self._one("PRAGMA application_id") != _APPLICATION:
            raise StateError(f"{file} is a sqlite file, and none of clusterkit's")
        if (version := self._one("PRAGMA user_version")) != FORMAT:
            raise StateError(f"{file} has format {version}: this clusterkit reads format {FORMAT} alone")
        self._read(accepts)

    def _sign(self) -> None:
        """Write which process holds the directory, and write to the file once, so that a read-only one fails now."""
        holder = self.directory / _HOLDER
        holder.write_text(f"{os.getpid()} {platform.node()}\n")
        try:
            self._db.execute(f"PRAGMA user_version = {FORMAT}")
            self._db.execute("COMMIT")
            (self.directory / _BEGUN).unlink(missing_ok=True)
        except BaseException:
            holder.unlink(missing_ok=True)
            raise

    def _create(self) -> None:
        self._db.execute(_SCHEMA)
        self._db.execute(f"PRAGMA application_id = {_APPLICATION}")
        self._db.execute(f"PRAGMA user_version = {FORMAT}")
        row = [self.name, "0", None, None, None]
        self._db.execute(_WRITE, [*row, _digest(row)])

    def _read(self, accepts: Callable[[str], bool] | None) -> None:
        if (report := self._one("PRAGMA integrity_check(1)")) != "ok":
            raise _damaged(self.directory, str(report))
        rows = self._db.execute(_READ).fetchall()
        if len(rows) != 1 or rows[0][-1] != _digest(rows[0][:-1]):
            raise _damaged(self.directory, "its content does not match its digest")
        name, boot, ring, ring_boot, state, _ = rows[0]
        if name != self.name and not (accepts is not None and accepts(name)):
            raise StateError(f"the state directory {self.directory} is of node {name!r}, not of {self.name!r}")
        self.name, self._boot = name, int(boot)
        self._saved = None if ring is None else Saved(ring, int(ring_boot), state)

    def _one(self, question: str) -> Any:
        return self._db.execute(question).fetchall()[0][0]


def locate(directory: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a state directory. Raises `StateError` for an empty path."""
    if not os.fspath(directory):
        raise StateError("the state directory is an empty path")
    return Path(directory).absolute()


def _prepare(directory: Path) -> bool:
    """Create missing files, and return whether no first start was completed yet."""
    if not directory.is_dir():
        _make(directory)
    file, begun = directory / _FILE, directory / _BEGUN
    has_journal = (directory / f"{_FILE}-journal").exists()  # first: another process may be creating both
    if not file.exists():
        if has_journal and not begun.exists():
            raise StateError(f"{file} is gone, and its journal is there: put the file back, or remove the journal too")
        begun.touch(0o600)  # with this mark an empty file means that the first start was interrupted
        sync_directory(directory)
        with suppress(FileExistsError):
            os.close(os.open(file, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
    return begun.exists()


def _make(directory: Path) -> None:
    if not directory.parent.is_dir():
        raise StateError(f"cannot make the state directory {directory}: there is no directory {directory.parent}")
    try:
        directory.mkdir(mode=0o700, exist_ok=True)  # another process may make it at this moment
    except FileExistsError:
        raise StateError(f"{directory} is not a directory") from None
    sync_directory(directory.parent)


def _digest(row: Any) -> bytes:
    return hashlib.sha256(msgpack.packb([FORMAT, *row])).digest()


# -- errors


def is_in_use(error: StateError) -> bool:
    """Return whether `StateFile.open` has failed only because another node holds the directory."""
    return isinstance(error.__cause__, sqlite3.Error) and find_fault(error.__cause__) == "in use"


@contextmanager
def _explained(directory: Path) -> Iterator[None]:
    """Raise errors of sqlite and of the system as `StateError` with the directory's name, and delay forks."""
    try:
        with no_fork:
            yield
    except sqlite3.Error as error:
        raise _from_sqlite(directory, error) from error
    except OSError as error:
        raise _unusable(directory, f"{error.filename or directory}: {error.strerror or error}") from error
    except ValueError as error:
        raise _unusable(directory, str(error)) from error


def _from_sqlite(directory: Path, error: sqlite3.Error) -> StateError:
    match find_fault(error):
        case "in use":
            return StateError(f"the state directory {directory} is in use by {_holder(directory)}")
        case "damaged":
            return _damaged(directory, str(error))
    return _unusable(directory, str(error))


def _holder(directory: Path) -> str:
    try:
        pid, _, host = (directory / _HOLDER).read_text().strip().partition(" ")
    except (OSError, ValueError):
        return "another process"
    if (pid, host) == (str(os.getpid()), platform.node()):
        return "this process already: one node, one directory"
    return f"process {pid} on host {host}" if pid and host else "another process"


def _unusable(directory: Path, what: str) -> StateError:
    return StateError(f"cannot use the state directory {directory}: {what}")


def _damaged(directory: Path, what: str) -> StateError:
    return StateError(
        f"{directory / _FILE} is damaged, or no state file ({what}): put a copy back, or remove it to start without"
    )
