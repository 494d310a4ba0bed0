"""Refuses a SQLite database that is mounted without its folder, as with ``docker run -v ./shop.db:/app/shop.db``.

SQLite keeps the latest writes in a log next to the database. Each such container therefore has a log of its own, which
nobody else sees and which is deleted with the container. Only Linux lists its mounts; see proc_pid_mountinfo(5).
"""

import os
import re
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from clusterkit.base.system.forks import no_fork
from clusterkit.base.text import without_controls
from clusterkit.core.disk.sqlite import connect, sync_commits
from clusterkit.core.disk.wal_pin import claim_log, has_foreign_log
from clusterkit.errors import StoreError

_MOUNTS = Path("/proc/self/mountinfo")
_ESCAPE = re.compile(rb"\\([0-7]{3})")  # of a space, tab, newline or backslash


def check_mount(database: Path) -> None:
    """Raise `StoreError` if a mount separates a database's write-ahead log from the real database file.

    ``database`` must be a resolved path. The writes in such a log are first moved into the file, because the remedy
    replaces the container.
    """
    if (log := _separated_log(database)) is None:
        return
    name = without_controls(str(database))
    text = (
        f"{name} is mounted without its folder, so its latest writes would be lost when this container is replaced:"
        " move the file into an empty folder, and mount the folder instead of the file"
    )
    if not _save_log(database, log):
        text += f". First stop all that use it, and copy {name}-wal from this container into that folder"
    raise StoreError(text)


def _save_log(database: Path, log: bytes) -> bool:
    """Move the writes in the log into the file. Return whether none are left in the log."""
    wal = Path(f"{database}-wal")
    with suppress(OSError, sqlite3.Error):
        if not wal.exists() or not wal.stat().st_size:
            return True
        with claim_log(database, log) as descriptor, no_fork:
            if not has_foreign_log(database, descriptor):
                with closing(connect(database, "mode=rw")) as db:
                    sync_commits(db)
                    return not db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]
    return False


def _separated_log(database: Path) -> bytes | None:
    """Return bytes that identify the place of the log, or None if it is next to the file or the mounts are unknown."""
    sources = {}  # the device and the path on it, by mount point; the root is the empty path
    with suppress(OSError):
        for line in _MOUNTS.read_bytes().split(b"\n")[:-1]:
            fields = [_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), field) for field in line.split(b" ")[2:5]]
            device, root, point = (field.rstrip(b"/") for field in fields)
            sources[point] = device + root
    file, log, index = (_source_of(os.fsencode(f"{database}{suffix}"), sources) for suffix in ("", "-wal", "-shm"))
    if (log, index) == (file + b"-wal", file + b"-shm"):  # also if the file is mounted onto itself, as systemd does
        return None
    return log + index


def _source_of(path: bytes, sources: dict[bytes, bytes]) -> bytes:
    point = path
    while point and point not in sources:
        point = point.rpartition(b"/")[0]
    return sources.get(point, b"") + path.removeprefix(point)
