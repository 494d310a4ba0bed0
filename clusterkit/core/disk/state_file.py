"""The state directory, which keeps a node's identity and its ring between restarts.

One SQLite file holds the node's name, its latest incarnation (see `clusterkit.base.identity`; the file calls it
``boot``), and the ring as the node last saw it. With this file, a restarted node gets a higher incarnation whatever its
clock says, and finds its cluster without seeds.

Rules:

- An incarnation is on disk before it is returned.
- A save is atomic: after a crash at any moment, the file has either the old or the new ring.
- Each row has a digest of its content, so damage is detected.
- A file that is not a valid state file of this node is left unchanged, and raises a `StateError` that says why. A node
  starts without state only if there was no file.

The file is locked from `StateFile.open` to `StateFile.close`, and counts as closed in a forked child.
``clusterkit.pid`` names the process that holds it, for use in error messages.

All functions block, for a millisecond or for as long as the disk takes to sync. Any thread may call them, one at a
time.

A state directory has these files, besides their journals:

- ``clusterkit.sqlite`` is the file of this module. It also has the node's weight when it last left. It has format 1 and
  mode 0600, and holds no secrets.
- ``store.sqlite`` has the node's replicas, if the cluster uses a store. The folder ``former`` has that file from a ring
  that the node has left for one with another id.
- ``locks-voter.sqlite`` has the votes of a voter.
- ``locks.txt`` says which file of locks the node has used on a single machine. Its one line has that file's identity, a
  space, and its highest version when the line was written, as in ``3f9c0a17d2b45e68 1000042``. Further fields are
  ignored. It is deleted when the locks have moved to voters or etcd.
- ``locks-backend.txt`` says where the node has last kept its locks: ``voters``, ``an etcd`` or ``a database``. It is
  missing or empty for the machine's file.
- ``locks-finished.sqlite`` is a copy of the finished jobs of ``once`` in the machine's file, from which they are
  restored if that is lost. It has format 1.
- ``database.txt`` says which database the node has used, if any.
- ``clusterkit.group`` and ``clusterkit.workers`` say how the workers of a group take turns, and ``store.left`` how the
  node last left its store. These three need no backup.
"""

import hashlib
import os
import platform
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import msgpack

from clusterkit.base.contexts import contextmanager
from clusterkit.base.identity import check_name, draw_incarnation
from clusterkit.base.system.forks import no_fork
from clusterkit.core.disk.sqlite import FileKind, SqliteFile, find_fault, sync_commits, sync_directory
from clusterkit.errors import ClusterError, StateError, UsageError

FORMAT = 1
_FILE, _HOLDER, _BEGUN = "clusterkit.sqlite", "clusterkit.pid", "clusterkit.begun"
_COLUMNS = ("name", "boot", "ring", "ring_boot", "state", "digest")
_READ = f"SELECT {', '.join(_COLUMNS)} FROM node"  # noqa: S608 - constants
_WRITE = "INSERT OR REPLACE INTO node VALUES (1, ?, ?, ?, ?, ?, ?)"
_OPENED = (  # a stored file of this format may lack the table
    "CREATE TABLE IF NOT EXISTS opened (file TEXT PRIMARY KEY, times INTEGER NOT NULL, digest BLOB NOT NULL)"
)
_LEFT = "CREATE TABLE IF NOT EXISTS left_ring (ring TEXT PRIMARY KEY)"  # likewise
_WEIGHTS = "CREATE TABLE IF NOT EXISTS left_weight (ring TEXT PRIMARY KEY, weight INTEGER NOT NULL)"  # likewise
_KIND = FileKind(
    name="a clusterkit state file",
    application=0x636B6974,  # "ckit"
    format=FORMAT,
    schema="CREATE TABLE node (one INTEGER PRIMARY KEY, name TEXT NOT NULL, boot TEXT NOT NULL,"
    " ring TEXT, ring_boot TEXT, state BLOB, digest BLOB NOT NULL)",
    subject="the state directory {path.parent}",
    when_in_use=lambda path: f"the state directory {path.parent} is in use by {_holder(path.parent)}",
    when_damaged="restore it from a backup, or remove it to start without the saved state",
    when_inaccessible="this user must be able to write there",
)


@dataclass(frozen=True, slots=True)
class Saved:
    """The saved ring: its ID, this node's incarnation in it, and its packed state."""

    ring_id: str
    incarnation: int
    state: bytes


class StateFile:
    """The open and locked state directory of one node. Create it with `open`, and use it in ``with``."""

    def __init__(self, directory: Path, name: str, file: SqliteFile) -> None:
        self.directory = directory
        self.name = name
        self.incarnation = 0
        """The latest incarnation, or 0 if there is none yet."""
        self.saved: Saved | None = None
        """The values of the last `save`, in this run or an earlier one, or None after `clear`."""
        self.left: set[str] = set()
        """The ids of the rings that the node has left at some time."""
        self.weights: dict[str, int] = {}
        """The weight with which the node last left each ring. A ring that is missing means 1."""
        self._file = file
        self._db = file.db
        self._busy = threading.Lock()  # an abandoned save may still be running when the file is closed

    @classmethod
    def open(
        cls,
        directory: str | os.PathLike[str],
        name: str,
        *,
        accepts: Callable[[str], bool] | None = None,
        wait: bool = True,
    ) -> Self:
        """Open and lock ``directory``. If only its parent exists, create it with mode 0700.

        Another node's file is opened only if ``accepts`` returns True for that node's name, and it keeps that name.
        With ``wait``, another process gets a moment to release the directory.

        Raises `StateError` if the path is not a writable directory, if another process holds it, or if the file in it
        is damaged, belongs to another node, has another format or is not a state file.
        """
        check_name(name)
        where = locate(directory)
        with _explained(where):
            fresh = _prepare(where)
            file = cls(where, name, SqliteFile.open_exclusive(where / _FILE, _KIND, wait=wait))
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

    # -- writing

    def begin(self, wall_ms: int, chance: int, after: int = 0) -> int:
        """Choose and return the next incarnation, which is above all earlier incarnations and above ``after``.

        The incarnation is on disk when this method returns. For ``wall_ms`` and ``chance``, see
        `clusterkit.base.identity.draw_incarnation`.
        """
        incarnation = draw_incarnation(wall_ms, chance, max(self.incarnation, after))
        self._write(incarnation, self.saved)
        return incarnation

    def save(self, ring_id: str, incarnation: int, state: bytes) -> None:
        """Replace the saved ring. It is on disk when this returns. Saving the same values again does no I/O."""
        saved = Saved(ring_id, incarnation, bytes(state))
        if saved != self.saved or self._file.closed:
            self._write(self.incarnation, saved)

    def clear(self) -> None:
        """Remove the saved ring but keep the incarnation, after the node has left the ring or was removed from it."""
        if self.saved is not None or self._file.closed:
            self._write(self.incarnation, None)

    def note_left(self, ring_id: str, weight: int = 1) -> None:
        """Record that the node has left a ring, in which it had that weight."""
        self._check_open()
        if weight != self.weights.get(ring_id, 1):
            with _explained(self.directory), self._busy:
                self._check_open()
                self._db.execute(_WEIGHTS)
                self._db.execute("INSERT OR REPLACE INTO left_weight VALUES (?, ?)", [ring_id, weight])
            self.weights[ring_id] = weight
        if ring_id not in self.left:
            with _explained(self.directory), self._busy:
                self._check_open()
                self._db.execute(_LEFT)
                self._db.execute("INSERT OR IGNORE INTO left_ring VALUES (?)", [ring_id])
            self.left.add(ring_id)

    def is_latest(self, file: str, opened: int) -> bool:
        """Record that ``file``, another file in this directory, has been opened ``opened`` times, and return True.

        Returns False, and records nothing, if the recorded count is already at least ``opened``. That means that an
        older copy of ``file`` was restored.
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
        """Close the file and release its lock. Nothing is written, because `save` writes immediately.

        May be called twice.
        """
        if self._file.closed:
            return
        with suppress(OSError):
            (self.directory / _HOLDER).unlink()
        with _explained(self.directory):
            self._release()

    def _release(self) -> None:
        with self._busy:
            self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- the file

    def _write(self, incarnation: int, saved: Saved | None) -> None:
        self._check_open()
        row = [
            self.name,
            str(incarnation),
            *((saved.ring_id, str(saved.incarnation), saved.state) if saved else (None, None, None)),
        ]
        with _explained(self.directory), self._busy:
            self._check_open()
            self._db.execute(_WRITE, [*row, _digest(row)])  # one statement is one transaction
        self.incarnation, self.saved = incarnation, saved

    def _check_open(self) -> None:
        if self._file.closed:
            raise UsageError(f"the state directory {self.directory} was closed")

    def _lock(self) -> None:
        """Take the lock until the file is closed. This also rolls back a journal that a crash left behind."""
        sync_commits(self._db, "EXTRA")  # syncs the directory too; otherwise a commit could be lost
        self._db.execute("BEGIN EXCLUSIVE")
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")

    def _load(self, accepts: Callable[[str], bool] | None, *, fresh: bool) -> None:
        empty = self._file.path.stat().st_size <= 1  # SQLite treats a file of one byte as empty
        if empty and not fresh:
            raise _damaged(self.directory, "it is empty")
        if empty:
            self._create()
        self._file.check_header()
        self._read(accepts)

    def _sign(self) -> None:
        """Record which process holds the directory, and write to the file once, so that a read-only file fails now."""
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
        self._db.execute(_KIND.schema)
        self._db.execute(f"PRAGMA application_id = {_KIND.application}")
        self._db.execute(f"PRAGMA user_version = {FORMAT}")
        row = [self.name, "0", None, None, None]
        self._db.execute(_WRITE, [*row, _digest(row)])

    def _read(self, accepts: Callable[[str], bool] | None) -> None:
        if (report := self._file.value("PRAGMA integrity_check(1)")) != "ok":
            raise _damaged(self.directory, str(report))
        self._db.text_factory = lambda text: text.decode(errors="replace")  # the digest then shows what is wrong
        if not {column for _, column, *_ in self._db.execute("PRAGMA table_info(node)")} >= set(_COLUMNS):
            raise _damaged(self.directory, "its table was changed or removed")
        rows = self._db.execute(_READ).fetchall()
        if len(rows) != 1 or rows[0][-1] != _digest(rows[0][:-1]):
            raise _damaged(self.directory, "its content does not match its digest")
        name, incarnation, ring, ring_incarnation, state, _ = rows[0]
        if name != self.name and not (accepts is not None and accepts(name)):
            raise StateError(f"the state directory {self.directory} belongs to node {name!r}, not to {self.name!r}")
        self.name, self.incarnation = name, int(incarnation)
        self.saved = None if ring is None else Saved(ring, int(ring_incarnation), state)
        if self._file.value("SELECT count(*) FROM sqlite_master WHERE name = 'left_ring'"):
            self.left = {left for (left,) in self._db.execute("SELECT ring FROM left_ring")}
        if self._file.value("SELECT count(*) FROM sqlite_master WHERE name = 'left_weight'"):
            self.weights = dict(
                self._db.execute("SELECT ring, weight FROM left_weight WHERE weight BETWEEN 1 AND 1000")
            )


def locate(directory: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a state directory. Raises `StateError` for an empty path."""
    if not os.fspath(directory):
        raise StateError("the state directory is an empty path")
    return Path(directory).absolute()


def _prepare(directory: Path) -> bool:
    """Create missing files, and return True if no start has been completed in this directory yet."""
    if not directory.is_dir():
        _make(directory)
    file, begun = directory / _FILE, directory / _BEGUN
    has_journal = (directory / f"{_FILE}-journal").exists()  # checked first: another process may be creating both
    if not file.exists():
        if has_journal and not begun.exists():
            raise StateError(f"{file} is missing, but its journal exists: restore the file, or remove the journal too")
        begun.touch(0o600)  # while this marker exists, an empty file means that the first start was interrupted
        sync_directory(directory)
        with suppress(FileExistsError):
            os.close(os.open(file, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
    return begun.exists()


def _make(directory: Path) -> None:
    if not directory.parent.is_dir():
        raise StateError(f"cannot create the state directory {directory}: there is no directory {directory.parent}")
    try:
        directory.mkdir(mode=0o700, exist_ok=True)  # another process may be creating it too
    except FileExistsError as error:
        raise StateError(f"{directory} is not a directory") from error
    sync_directory(directory.parent)


def _digest(row: Any) -> bytes:
    return hashlib.sha256(msgpack.packb([FORMAT, *row])).digest()


# -- errors


def is_in_use(error: StateError) -> bool:
    """Return whether `StateFile.open` failed only because another node holds the directory."""
    return isinstance(error.__cause__, sqlite3.Error) and find_fault(error.__cause__) == "in use"


@contextmanager
def _explained(directory: Path) -> Iterator[None]:
    try:
        with _KIND.explained(directory / _FILE):
            yield
    except ValueError as error:  # an invalid path
        raise StateError(f"cannot use the state directory {directory}: {error}") from error


def _holder(directory: Path) -> str:
    try:
        pid, _, host = (directory / _HOLDER).read_text().strip().partition(" ")
    except OSError, ValueError:
        return "another process"
    if (pid, host) == (str(os.getpid()), platform.node()):
        return "this process: each node needs its own directory"
    return f"process {pid} on host {host}" if pid and host else "another process"


def _damaged(directory: Path, evidence: str) -> ClusterError:
    return _KIND.damaged(directory / _FILE, evidence)
