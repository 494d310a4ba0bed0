"""Files that hold a secret (the cookie or a private key), which no other user may read.

A file is accepted in any of these cases:

- Only its owner may read or write it (0600, 0400).
- Root owns it and lets one group read it, and this process is in that group (0640, 0440), as with Kubernetes'
  ``fsGroup``.
- It is read-only (0440, 0444) and in a folder that no other user may enter, as with systemd's LoadCredential.
"""

import errno
import os
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple, Self

from clusterkit.base.redaction import SecretBytes
from clusterkit.errors import ConfigError

NO_COOKIE = (
    "no cookie: give Node(..., cookie=...), or set CLUSTERKIT_COOKIE or CLUSTERKIT_COOKIE_FILE; "
    "`clusterkit keygen` makes one"
)
_MAX_SIZE = 1 << 16  # of a cookie file, in bytes
_USE, _ENTER = 0o077, 0o011  # permissions that group and others must not have on a file, and on a folder
_WRITE = 0o222


class FileVersion(NamedTuple):
    """The properties of a file that differ after it was written or replaced, or after its mode or owner changed."""

    inode: int
    size: int
    changed_at: int


class FileVersions(NamedTuple):
    """The versions of some files at one moment. Take them before reading the files, so that no change is missed."""

    paths: tuple[str, ...]
    versions: tuple[FileVersion | None, ...]
    """None for a file that is missing or is not a regular file."""

    @classmethod
    def of(cls, paths: Iterable[str | os.PathLike[str]]) -> Self:
        """Read the versions of files. The paths become absolute, but keep symbolic links, whose targets may change."""
        absolute = tuple(str(Path(path).absolute()) for path in paths)
        return cls(absolute, tuple(map(_version, absolute)))

    @property
    def are_regular(self) -> bool:
        """Whether all files can be read again, which a pipe cannot."""
        return None not in self.versions


def _version(path: str) -> FileVersion | None:
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return FileVersion(status.st_ino, status.st_size, status.st_ctime_ns) if stat.S_ISREG(status.st_mode) else None


def exposed_mode(path: str | os.PathLike[str], status: os.stat_result) -> str:
    """Return the mode, such as ``"0644"``, if other users may read or write a file, and otherwise an empty string."""
    if os.name != "posix" or _is_closed(status, _USE):
        return ""
    if not status.st_mode & _WRITE and any(
        _is_closed(folder.stat(), _ENTER) for folder in Path(path).resolve().parents
    ):
        return ""
    return f"{stat.S_IMODE(status.st_mode):04o}"


def _is_closed(status: os.stat_result, rights: int) -> bool:
    """Return whether a file is private: its group and other users have none of the permission bits ``rights``.

    A file that root owns also counts as private if root lets only a group read it. If this process runs as root, that
    group must not be root's own.
    """
    allowed = status.st_mode & rights
    if not allowed:
        return True
    by_root = status.st_uid == 0 and (os.geteuid() != 0 or status.st_gid != 0)
    return by_root and not allowed & 0o007 and not status.st_mode & 0o020


def read_cookie(path: str | os.PathLike[str]) -> tuple[bytes, str]:
    """Return a cookie file's content without the final newline, and its `exposed_mode`. Raises `OSError`."""
    with Path(path).open("rb") as file:
        mode = exposed_mode(path, os.fstat(file.fileno()))
        text = file.read(_MAX_SIZE + 1)
    if len(text) > _MAX_SIZE:
        remedy = f"If a cluster already runs with it, its secret is the output of `head -c {_MAX_SIZE}`"
        raise OSError(errno.EFBIG, f"it is larger than {_MAX_SIZE:,} bytes. {remedy}")
    return SecretBytes(text.removesuffix(b"\n").removesuffix(b"\r") if text.endswith(b"\n") else text), mode


def cookie_files(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the files that CLUSTERKIT_COOKIE_FILE names."""
    return tuple(file for file in environ.get("CLUSTERKIT_COOKIE_FILE", "").split(os.pathsep) if file)


def has_cookies(environ: Mapping[str, str]) -> bool:
    """Return whether the environment names a cookie."""
    return bool(environ.get("CLUSTERKIT_COOKIE") or cookie_files(environ))


def read_private_cookie(path: str, origin: str) -> bytes:
    """Read a cookie file that no other user may read. Raises `ConfigError`, which begins with ``origin``."""
    try:
        cookie, mode = read_cookie(path)
    except OSError as error:
        raise ConfigError(f"{origin}: cannot read {path}: {error.strerror or error}") from error
    if mode:
        raise ConfigError(f"{origin}: others may read or write {path} (mode {mode}): chmod 600 {path}")
    return cookie
