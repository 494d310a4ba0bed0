"""Replaces a file in one step, so that a reader sees either its former or its new content."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from clusterkit.base.contexts import contextmanager


@contextmanager
def replace_file(path: Path, *, mode: int = 0o666, sync: bool = True) -> Iterator[IO[bytes]]:
    """Yield a new file, which takes the place of ``path`` unless the block raises. Raises `OSError`.

    The umask applies to ``mode``. With ``sync``, the content is on the disk before it gets the name. The name itself is
    durable only after `clusterkit.core.disk.sqlite.sync_directory`.
    """
    # Several processes may replace one file concurrently, and those of different containers may have the same pid.
    unique = os.urandom(8).hex()  # noqa: TID251 - no outcome depends on it, and commands use this without asyncio
    new = path.with_name(f".{path.name[:50]}.{unique}.partial")
    try:
        with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file
            if sync:
                file.flush()
                os.fsync(file.fileno())
        new.replace(path)
    finally:
        new.unlink(missing_ok=True)
