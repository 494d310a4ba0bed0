"""`OneMachine`: registers in one sqlite file of the user's, for members that are all on this machine.

The file is ``~/.local/state/clusterkit/locks.sqlite``, or ``@locks/locks.sqlite`` in ``CLUSTERKIT_LOCAL_DIR``. The home directory is that of the
system's list of users, not of ``HOME``: all processes of a user find the same file, however they were started. It is not in
``/tmp`` as the files of groups are, because tokens must not go back, and jobs must not be forgotten, when the machine starts
again. A user who is not in that list gets a folder in ``/var/tmp``.

Rules:

- A change that is ``durable`` is on disk when it returns, and with it all earlier ones. Others may be lost when the machine fails,
  and with them the versions that they gave. So the first process after a start of the machine skips a million versions of each
  register, which is more than sqlite leaves in memory. The register ``boot`` has the start that the versions belong to.
- Versions never go back. A free register keeps its row until there are many; then the highest version of those that are removed
  becomes the ``lowest`` for all that are missing.
- Each session has a file in ``sessions/``: see `clusterkit.locks.session_files`.
- Writers take turns under the lock of `clusterkit.disk.writers`.

A process that is stopped within a write, which takes less than a millisecond, blocks all others until it continues.
"""

import os
import sqlite3
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Self, TypeVar

from clusterkit.disk.local_group import own_folder
from clusterkit.disk.sqlite import never_close, transaction
from clusterkit.disk.writers import WriterLock
from clusterkit.errors import StateError
from clusterkit.forks import give_up_in_children, no_fork
from clusterkit.locks.files import SharedFileKind, explained, open_file, write_lock
from clusterkit.locks.registers import Versioned
from clusterkit.locks.session_files import SessionFiles
from clusterkit.runtime import Threads, entropy

T = TypeVar("T")
_WITHOUT_HOME = Path("/var/tmp")  # noqa: S108 - it survives a reboot; the owner and mode of the folder are checked
FILE = "locks.sqlite"
_MOST_FREE = 10_000  # rows without a value
_SKIPPED = 1_000_000  # versions
_BOOT = "boot"  # the key of a register
_FIRST = "INSERT INTO place VALUES (?, 0)"
_CHANGE = (  # one statement, so that a thread never waits for the interpreter while it keeps other processes out
    "INSERT OR REPLACE INTO register SELECT ?, ?, ? FROM place"
    " WHERE ? = coalesce((SELECT version FROM register WHERE key = ?), lowest)"
)
KIND = SharedFileKind(
    "locks",
    0x636B6C6B,  # "cklk"
    1,
    "CREATE TABLE register (key TEXT PRIMARY KEY, version INTEGER NOT NULL, value BLOB) WITHOUT ROWID;"
    "CREATE TABLE place (id TEXT NOT NULL, lowest INTEGER NOT NULL);",
)


class OneMachine:
    """An open file of registers. Create it with `open`."""

    def __init__(self, folder: Path, db: sqlite3.Connection, threads: Threads) -> None:
        self._path = folder / FILE
        self._db = db
        self._threads = threads
        self._is_durable = True
        self._boot = _find_boot()
        self._changes = 0
        self._sessions = SessionFiles(folder / "sessions")
        self._writers = WriterLock(self._path)
        self.closed = False
        self.id: str = db.execute("SELECT id FROM place").fetchone()[0]
        """Differs for each file."""
        give_up_in_children(self)

    @classmethod
    async def open(cls, threads: Threads, folder: Path | None = None) -> Self:
        """Open the file of this user, or create it. Raises `StateError`."""
        name = entropy(8).hex()
        return await threads.run(partial(cls._open, threads, folder or find_folder(), name))

    @classmethod
    def _open(cls, threads: Threads, folder: Path, new_id: str) -> Self:
        path = folder / FILE
        with explained(path, setting="CLUSTERKIT_LOCAL_DIR"):
            folder.parent.mkdir(parents=True, exist_ok=True)
            own_folder(folder)
            own_folder(folder / "sessions")
            found = cls(folder, open_file(path, replace(KIND, first=(_FIRST, (new_id,)))), threads)
            found._skip_lost_versions()
            found._clean()
            return found

    # -- registers

    async def read(self, key: str) -> Versioned:
        """Return what a register has."""
        return await self._run(partial(self._read, key))

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        """Replace a value if its version is still the one that was seen."""
        return await self._run(partial(self._change, key, seen, value, durable))

    async def keys(self, prefix: str, most: int) -> list[str]:
        """List the registers that have a value."""
        return await self._run(partial(self._keys, prefix, most))

    def _read(self, key: str) -> Versioned:
        row = self._db.execute("SELECT version, value FROM register WHERE key = ?", (key,)).fetchone()
        return Versioned(*(row or self._db.execute("SELECT lowest, NULL FROM place").fetchone()))

    def _change(self, key: str, seen: Versioned, value: bytes | None, durable: bool) -> tuple[bool, Versioned]:
        durable |= self._boot is None
        if durable is not self._is_durable:
            self._db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            self._is_durable = durable
        new = Versioned(seen.version + 1, value)
        with write_lock(self._writers):
            is_changed = self._db.execute(_CHANGE, (key, *new, seen.version, key)).rowcount
        if not is_changed:
            return False, self._read(key)
        self._changes += 1
        if self._changes % _MOST_FREE == 0:
            self._forget_free()
        return True, new

    def _keys(self, prefix: str, most: int) -> list[str]:
        question = "SELECT key FROM register WHERE key >= ? AND key < ? AND value IS NOT NULL ORDER BY key LIMIT ?"
        return [key for (key,) in self._db.execute(question, (prefix, f"{prefix}\U0010ffff", most))]

    def _forget_free(self) -> None:
        """Remove the rows of free registers, if there are many."""
        with write_lock(self._writers), transaction(self._db):
            count, highest = self._db.execute(
                "SELECT count(*), max(version) FROM register WHERE value IS NULL"
            ).fetchone()
            if count > _MOST_FREE:
                self._db.execute("UPDATE place SET lowest = max(lowest, ?)", (highest,))
                self._db.execute("DELETE FROM register WHERE value IS NULL")

    def _skip_lost_versions(self) -> None:
        """Let all versions be new, if the machine has started since the last ones were given."""
        if self._boot is None or self._read(_BOOT).value == self._boot:
            return
        with write_lock(self._writers), transaction(self._db):
            former = self._read(_BOOT)
            if former.value == self._boot:  # another process was faster
                return
            if former.value is not None:
                self._db.execute("UPDATE register SET version = version + ?", (_SKIPPED,))
                self._db.execute("UPDATE place SET lowest = lowest + ?", (_SKIPPED,))
            self._db.execute(
                "INSERT OR REPLACE INTO register VALUES (?, ?, ?)", (_BOOT, former.version + 1, self._boot)
            )

    # -- sessions

    async def begin(self, session: str) -> None:
        """Lock a file for a session, until it or this process ends."""
        await self._run(partial(self._sessions.begin, session))

    async def end(self, session: str) -> None:
        """Release the file of a session."""
        if not self.closed:
            await self._run(partial(self._sessions.end, session))

    def has_ended(self, session: str) -> bool:
        """Return whether the process of a session has ended."""
        return self._sessions.has_ended(session)

    def _clean(self) -> None:
        """Free the registers of sessions whose process has ended."""
        for session in self._sessions.ended():
            self._change(f"session/{session}", self._read(f"session/{session}"), None, durable=False)
            self._sessions.forget(session)

    # -- the end

    async def aclose(self) -> None:
        """Close the file."""
        await self._threads.run(self._close)
        self._threads.close()

    def _close(self) -> None:
        if not self.closed:
            self.closed = True
            with no_fork:
                self._db.close()
            self._writers.close()
            self._sessions.close()

    def give_up(self) -> None:
        """Become closed in a forked child, without closing sqlite."""
        if not self.closed:
            self.closed = True
            never_close(self._db)

    async def _run(self, work: Callable[[], T]) -> T:
        return await self._threads.run(partial(self._explain, work))

    def _explain(self, work: Callable[[], T]) -> T:
        with explained(self._path):
            if self.closed:
                raise StateError(f"{self._path} is closed")
            return work()


def find_folder(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the folder of the file: ``CLUSTERKIT_LOCAL_DIR``, or one in the home directory of this user."""
    if given := environ.get("CLUSTERKIT_LOCAL_DIR"):
        return Path(given) / "@locks"  # not the name of a group
    import pwd  # noqa: PLC0415 - POSIX only

    try:
        home = Path(pwd.getpwuid(os.getuid()).pw_dir)
    except KeyError:  # a container with a numeric user. Not $HOME: all processes must find the same folder
        return _WITHOUT_HOME / f"clusterkit-{os.getuid()}"
    return home / ".local" / "state" / "clusterkit"


def _find_boot() -> bytes | None:
    """Return what tells this start of the machine from others; None where the system has no such thing."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
    except OSError:
        return None
