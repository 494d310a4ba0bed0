"""Opens the file of an archive: a path, or a binary file object of the caller's. All functions block."""

import errno
import gzip
import io
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, TypeAlias, cast

from clusterkit.disk.sqlite import sync_directory
from clusterkit.errors import ArchiveError, ConfigError

File: TypeAlias = str | os.PathLike[str] | IO[bytes]

_GZIP = b"\x1f\x8b"  # the first bytes of a compressed file


def name_of(file: File, method: str) -> str:
    """Return how errors name a file. Raises `ConfigError` unless it is a path, or a binary file with this method."""
    if isinstance(file, str | os.PathLike):
        return os.fspath(file)
    if isinstance(file, io.TextIOBase) or not hasattr(file, method):
        raise ConfigError(f"an archive is a path or a file opened in binary mode, not {file!r:.80}")
    return name if isinstance(name := getattr(file, "name", None), str) else "the archive"


@contextmanager
def explained(name: str, action: str) -> Iterator[None]:
    """Raise the errors of a file as `ArchiveError`."""
    try:
        yield
    except gzip.BadGzipFile as error:
        raise ArchiveError(
            f"{name} is damaged: {error}. Copy it again, or use another backup", reason="damaged"
        ) from None
    except OSError as error:
        reason = "full" if error.errno in {errno.ENOSPC, errno.EDQUOT} else "unusable"
        raise ArchiveError(f"cannot {action} {name}: {error.strerror or error}", reason=reason) from error


@contextmanager
def writing(file: File) -> Iterator[IO[bytes]]:
    """Open a file for writing. A path is replaced only when the block succeeds, and compressed if it ends in ``.gz``."""
    if not isinstance(file, str | os.PathLike):
        yield file
        file.flush()
        return
    path = Path(file).expanduser()
    with ExitStack() as stack:
        is_special = path.exists() and not path.is_file()  # a pipe or a device cannot be replaced
        opened = stack.enter_context(path.open("wb") if is_special else _replacing(path.resolve()))
        if path.suffix == ".gz":
            opened = cast("IO[bytes]", stack.enter_context(gzip.GzipFile("", "wb", 6, opened)))
        yield opened


@contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    descriptor, partial = tempfile.mkstemp(".partial", f".{path.name[:50]}.", path.parent)  # with mode 0600
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        Path(partial).replace(path)
    finally:
        Path(partial).unlink(missing_ok=True)
    sync_directory(path.parent)


@contextmanager
def reading(file: File) -> Iterator[IO[bytes]]:
    """Open an archive, compressed or not, so that ``seek(0)`` returns to its start. A stream is copied to a temporary file."""
    with ExitStack() as stack:
        opened = (
            stack.enter_context(Path(file).expanduser().open("rb")) if isinstance(file, str | os.PathLike) else file
        )
        if not (hasattr(opened, "seekable") and opened.seekable() and opened.tell() == 0):
            spooled = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(opened, spooled)
            opened = spooled
            opened.seek(0)
        is_compressed = opened.read(len(_GZIP)) == _GZIP
        opened.seek(0)
        yield (
            cast("IO[bytes]", stack.enter_context(gzip.GzipFile("", "rb", fileobj=opened))) if is_compressed else opened
        )
