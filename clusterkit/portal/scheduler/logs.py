"""The log files of workers: ``ID.log``, and its older part in ``ID.log.1``.

A worker writes directly to its file, so that its output does not depend on a running agent. A log is therefore rotated
by copying its end and truncating it.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

_CHUNK = 1 << 20  # bytes


def rotate_logs(folder: Path, running: Collection[str], *, size: int, kept: int) -> None:
    """Rotate logs larger than ``size`` bytes. Keep only the ``kept`` newest files of workers that are not running."""
    try:
        paths = list(folder.iterdir())
    except OSError:
        return  # the folder was removed; the next start of a worker creates it again
    others = []
    for path in paths:
        with suppress(OSError):
            found = path.stat()
            if path.name.endswith(".log") and found.st_size > size:
                _rotate(path, size)
            if path.name.removesuffix(".1").removesuffix(".log") not in running:
                others.append((found.st_mtime, path))
    for _, path in sorted(others)[:-kept]:
        with suppress(OSError):
            path.unlink()


def _rotate(path: Path, size: int) -> None:
    """Copy the last ``size`` bytes of a log to ``ID.log.1``, and empty it even if the disk has no room for the copy."""
    try:
        with path.open("rb") as log, path.with_name(f"{path.name}.1").open("wb") as copy:
            log.seek(-size, os.SEEK_END)
            while size and (part := log.read(min(size, _CHUNK))):  # the worker may write faster than we copy
                size -= copy.write(part)
    finally:
        os.truncate(path, 0)
