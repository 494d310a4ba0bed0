"""Lets the nodes of a group on one machine find each other through files in a per-user folder.

The folder of a group has mode 0700 and contains:

==========  ===========================================================================
``lock``    locked briefly by any process that reads or changes the folder
``cookie``  the secret of the group, created by its first node
``1``, ...  one file for each node, with its address; locked while the node is running
==========  ===========================================================================

The operating system releases the locks of a killed process, so the next node takes over the dead node's file, and with
it the dead node's name. All nodes also hold a shared lock on the folder itself, which makes /tmp cleaners skip it.

All functions block for a few milliseconds.
"""

import os
import stat
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Self

from clusterkit.core.identity import check_name
from clusterkit.errors import ConfigError, StateError
from clusterkit.forks import keep_from_children, no_fork
from clusterkit.runtime import machine_time

_LOCK_TIMEOUT = 5.0  # seconds
_PAUSE = threading.Event()  # never set: threads sleep on it between two attempts


class LockedFile:
    """An open file or folder that this process has locked. Raises `BlockingIOError` if it is already locked."""

    def __init__(self, path: Path, *, shared: bool = False) -> None:
        import fcntl  # noqa: PLC0415 - POSIX only

        flags = os.O_RDONLY if path.is_dir() else os.O_RDWR | os.O_CREAT
        self._descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
        self.closed = False
        try:
            fcntl.flock(self, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BaseException:
            self.close()
            raise

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._descriptor

    def write(self, text: str) -> None:
        """Replace the content."""
        os.truncate(self._descriptor, 0)
        os.pwrite(self._descriptor, text.encode(), 0)

    def close(self) -> None:
        """Close it, which releases the lock. May be called twice."""
        if not self.closed:
            self.closed = True
            os.close(self._descriptor)


class LocalGroup:
    """One node's slot in a group. Create it with `open`, and `close` it when the node stops."""

    def __init__(self, folder: Path, number: int, file: LockedFile, held: LockedFile, cookie: bytes) -> None:
        self.folder = folder
        self.number = number
        """1 for the first node, then the lowest number that no running node has."""
        self.cookie = cookie
        self._file = file
        self._held = held
        for locked in (file, held):
            keep_from_children(locked)

    @classmethod
    def open(cls, name: str, cookie: str, environ: Mapping[str, str] = os.environ) -> Self:
        """Take a slot in a group. If this is its first node, ``cookie`` becomes the group's secret.

        Raises `StateError` if the folder cannot be used, or if other users have access to it.
        """
        check_name(name, "group")
        if os.name != "posix":
            raise StateError(f"Node({name!r}) needs POSIX file locks: on this system, use Node('name@host:port')")
        base = _base(environ)
        with _reported(base):
            folder = own_folder(own_folder(base) / name)
            with _locked(folder):
                secret = _cookie(folder / "cookie", cookie)  # first, so that no slot is taken if this fails
                number, file = _free_place(folder)
                return cls(folder, number, file, LockedFile(folder, shared=True), secret)

    def announce(self, address: str) -> None:
        """Let the other nodes find this one at an address. Raises `StateError`."""
        with _reported(self.folder), _locked(self.folder):
            self._file.write(address)

    def others(self) -> list[str]:
        """Return the addresses of all other running nodes of the group. Raises `StateError`."""
        with _reported(self.folder), _locked(self.folder):
            return [
                address for path in _places(self.folder) if path.name != str(self.number) and (address := _seen(path))
            ]

    def close(self) -> None:
        """Release the slot."""
        if not self._file.closed:
            with suppress(OSError, StateError), _locked(self.folder):
                (self.folder / str(self.number)).unlink()
            self._file.close()
            self._held.close()


def running_nodes(name: str, environ: Mapping[str, str] = os.environ) -> tuple[list[str], bytes]:
    """Return the addresses of a group's nodes that are running on this machine, and the group's cookie.

    Both are empty if there is no such node. This takes no slot in the group and creates no folder. Raises `ConfigError`
    for an invalid name, and `StateError` if the folder cannot be used or other users have access to it.
    """
    check_name(name, "group")
    if os.name != "posix":
        return [], b""
    base = _base(environ)
    with _reported(base), suppress(FileNotFoundError):
        folder = _checked(_checked(base) / name)
        with _locked(folder):
            found = [address for path in _places(folder) if (address := _seen(path))]
            return found, (folder / "cookie").read_bytes() if found else b""
    return [], b""


def running_groups(environ: Mapping[str, str] = os.environ) -> list[str]:
    """Return the names of the groups with a running node on this machine, as `running_nodes` sees them."""
    found = []
    with suppress(OSError):
        for path in sorted(_base(environ).iterdir()):
            with suppress(ConfigError, StateError):
                if running_nodes(path.name, environ)[0]:
                    found.append(path.name)
    return found


def _base(environ: Mapping[str, str]) -> Path:
    return Path(environ.get("CLUSTERKIT_LOCAL_DIR") or default_folder())


def default_folder() -> Path:
    """Return the folder that all processes of this user share, however they were started."""
    base = Path("/tmp")  # noqa: S108 - its owner and mode are checked
    return (base if base.is_dir() else Path(tempfile.gettempdir())) / f"clusterkit-{os.getuid()}"


def own_folder(folder: Path) -> Path:
    """Create a folder if it is missing. Raises `StateError` unless only this user has access to it."""
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    return _checked(folder)


def _checked(folder: Path) -> Path:
    """Return the folder. Raises `FileNotFoundError`, or `StateError` unless only this user has access to it."""
    status = folder.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise StateError(
            f"{folder} must be a folder that belongs to this user and is closed to others (mode 0700): remove it, or set"
            " CLUSTERKIT_LOCAL_DIR to another folder"
        )
    return folder


@contextmanager
def _reported(folder: Path) -> Iterator[None]:
    """Translate an `OSError` into `StateError`. The error from a full or read-only disk may not name a path."""
    try:
        yield
    except OSError as error:
        raise StateError(
            f"cannot use {error.filename or folder}: {error.strerror or error}. Set CLUSTERKIT_LOCAL_DIR to a folder on a"
            " local disk that this user can write, the same for all nodes of this machine"
        ) from None


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock the folder against other processes. Raises `StateError` if one of them does not release the lock."""
    with no_fork:  # a child would inherit the lock, and keep it
        lock = _lock(folder / "lock")
        try:
            yield
        finally:
            lock.close()


def _lock(path: Path) -> LockedFile:
    """Lock a file. Other processes hold this lock only for milliseconds, unless they are suspended."""
    until = machine_time() + _LOCK_TIMEOUT
    while True:
        try:
            return LockedFile(path)
        except BlockingIOError:
            if machine_time() > until:
                raise StateError(f"a suspended process has locked {path}: resume or kill it") from None
            _PAUSE.wait(0.002)


def _places(folder: Path) -> list[Path]:
    return sorted((path for path in folder.iterdir() if path.name.isdecimal()), key=lambda path: int(path.name))


def _free_place(folder: Path) -> tuple[int, LockedFile]:
    """Take the lowest free number, and remove the files that other dead nodes left behind."""
    found: tuple[int, LockedFile] | None = None
    for number in count(1):
        if found is not None and not (folder / str(number)).exists():
            break
        try:
            file = LockedFile(folder / str(number))
        except BlockingIOError:
            continue
        if found is None:
            file.write("")
            found = number, file
        else:
            (folder / str(number)).unlink()
            file.close()
    assert found is not None
    return found


def _seen(path: Path) -> str:
    """Return the address of a running node, or "" if the node is dead or is not listening yet."""
    try:
        LockedFile(path).close()
    except BlockingIOError:
        return path.read_text()
    return ""


def _cookie(path: Path, first: str) -> bytes:
    if not path.exists() or not path.stat().st_size:  # empty: the disk was full, or the first node was killed
        path.touch(mode=0o600)
        path.write_text(first)
    return path.read_bytes()
