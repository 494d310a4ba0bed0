"""Gives the files next to a SQLite database to exactly those users who may write the database.

A web user and a cron user can then share a database through its group, whichever of them creates a file, and whatever
their umask. A user who may only read the database gets no access. All functions block, and raise `OSError`.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

_ACL = "system.posix_acl_access"


def writers_mode(database: os.stat_result, group: int) -> int:
    """Return the mode that gives only the writers of a database access to a file whose group id is ``group``."""
    if database.st_mode & stat.S_IWOTH:
        return 0o666
    return 0o660 if database.st_mode & stat.S_IWGRP and group == database.st_gid else 0o600


def share_with_writers(descriptor: int, path: Path, database: Path) -> None:
    """Give an open file or folder the database's owner and group, as far as this user may, and `writers_mode`.

    Nothing changes if ``path`` is a link, which could make root give away any file. The mode stays as it is if the
    database has an access control list, because the database's mode then does not say who may write it.
    """
    status, wanted = os.fstat(descriptor), database.stat()
    is_folder = stat.S_ISDIR(status.st_mode)
    if os.name != "posix" or os.geteuid() not in (0, status.st_uid):
        return
    if not os.path.samestat(status, path.lstat()) or (status.st_nlink > 1 and not is_folder):
        return
    with suppress(OSError):  # this user is not in the group, or the file system has no owners
        os.fchown(descriptor, -1 if os.geteuid() else wanted.st_uid, wanted.st_gid)
    mode = writers_mode(wanted, os.fstat(descriptor).st_gid)
    if _has_acl(database):
        return
    with suppress(OSError):
        if _has_acl(path):  # inherited from the folder, and may name users who only read
            os.removexattr(descriptor, _ACL)
        os.fchmod(descriptor, mode | (mode & 0o444) >> 2 if is_folder else mode)


def share_log(database: Path) -> None:
    """Give the write-ahead log of an open database the database's group.

    SQLite copies the database's mode to the log, but copies the group only when it runs as root.
    """
    wanted = database.stat()
    if os.name == "posix" and os.geteuid() and wanted.st_mode & stat.S_IWGRP:
        for suffix in ("-wal", "-shm"):
            with suppress(OSError):  # by path, because closing a descriptor would release SQLite's locks
                os.lchown(f"{database}{suffix}", -1, wanted.st_gid)


def close_to_others(database: Path) -> None:
    """Take away the access of users outside a database's group, which a copy gets from the usual umask. Never raises.

    Call it only for a file that is known to be ours. A database that everyone may write is shared on purpose, and
    stays as it is. So does a file that this user may not change.
    """
    for suffix in ("", "-wal", "-shm", "-journal"):  # SQLite gives the files that it creates later the database's mode
        with suppress(OSError):  # by path, because closing a descriptor would release SQLite's locks
            mode = (path := Path(f"{database.resolve()}{suffix}")).lstat().st_mode
            if stat.S_ISREG(mode) and mode & stat.S_IRWXO and not database.stat().st_mode & stat.S_IWOTH:
                path.chmod(stat.S_IMODE(mode) & ~stat.S_IRWXO)


def _has_acl(path: Path) -> bool:
    with suppress(OSError, AttributeError):  # only Linux has this function
        return _ACL in os.listxattr(path)
    return False
