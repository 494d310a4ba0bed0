"""Finds a SQLite database that is mounted without its folder, as with ``docker run -v ./shop.db:/app/shop.db``.

SQLite keeps the latest writes in a log next to the database. Each such container therefore has a log of its own, which
nobody else sees and which is deleted with the container. Only Linux lists its mounts; see proc_pid_mountinfo(5).
"""

import logging
import os
import re
from contextlib import suppress
from pathlib import Path

from clusterkit.core.text import without_controls

logger = logging.getLogger("clusterkit.store")

_MOUNTS = Path("/proc/self/mountinfo")
_ESCAPE = re.compile(rb"\\([0-7]{3})")  # of a space, tab, newline or backslash


def check_mount(database: Path) -> bytes | None:
    """Warn if a mount separates a database's write-ahead log from the real database file.

    ``database`` must be a resolved path. Returns bytes that identify the location of the separated log. Returns None if
    the log is next to the file, or if the system does not list its mounts.
    """
    sources = {}  # the device and the path on it, by mount point; the root is the empty path
    with suppress(OSError):
        for line in _MOUNTS.read_bytes().split(b"\n")[:-1]:
            fields = [_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), field) for field in line.split(b" ")[2:5]]
            device, root, point = (field.rstrip(b"/") for field in fields)
            sources[point] = device + root
    file, log, index = (_source_of(os.fsencode(f"{database}{suffix}"), sources) for suffix in ("", "-wal", "-shm"))
    if (log, index) == (file + b"-wal", file + b"-shm"):  # also if the file is mounted onto itself, as systemd does
        return None
    logger.warning(
        "%s is mounted without its folder, so its latest writes can be lost when this container is replaced:"
        " mount the folder instead of the file",
        without_controls(str(database)),
    )
    return log + index


def _source_of(path: bytes, sources: dict[bytes, bytes]) -> bytes:
    point = path
    while point and point not in sources:
        point = point.rpartition(b"/")[0]
    return sources.get(point, b"") + path.removeprefix(point)
