"""``locks.txt``: a state directory's note of the file of locks that its node uses, and of that file's highest version.

The file of locks can be lost while the data that it has fenced lasts, as when a container is replaced. The note lets
`clusterkit.services.locks.machine_history` notice that, and keep the tokens rising.

The note is one line of ASCII, such as ``3f9c0a17d2b45e68 1000042``: the identity of the file, a space, and the version.
Readers ignore anything after the next space or line break, so a later release can add fields.

The functions block. They log a failure instead of raising it, because locks must work while this disk is full.
"""

import logging
import re
from pathlib import Path
from typing import NamedTuple

from clusterkit.core.disk.replacing import replace_file
from clusterkit.core.disk.sqlite import sync_directory

logger = logging.getLogger("clusterkit.locks")

NOTE = "locks.txt"
_LINE = re.compile(rb"(\w+) (\d{1,18})\s")  # a longer number could overflow SQLite's integers


class TokenNote(NamedTuple):
    """The identity of a file of locks, and the highest version that any of its registers had."""

    identity: str
    version: int


def read_note(directory: Path) -> TokenNote | None:
    """Return the note of a state directory, or None if it has no usable note."""
    path = directory / NOTE
    try:
        if found := _LINE.match(path.read_bytes()):
            return TokenNote(found[1].decode(), int(found[2]))
        problem = "it is damaged"
    except FileNotFoundError:
        return None
    except OSError as error:
        problem = error.strerror or str(error)
    logger.warning("cannot read %s (%s), so this node cannot tell whether its file of locks was lost", path, problem)
    return None


def write_note(directory: Path, note: TokenNote) -> None:
    """Replace the note atomically and durably."""
    path = directory / NOTE
    try:
        with replace_file(path) as file:
            file.write(f"{note.identity} {note.version}\n".encode("ascii"))
        sync_directory(directory)
    except OSError as error:
        logger.warning("cannot write %s (%s), so tokens may go back if the file of locks is lost", path, error.strerror)
