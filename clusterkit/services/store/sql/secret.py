"""The secret with which the processes that share a SQLite database authenticate each other: ``<file>-secret``.

Whoever knows it can join the ring, and so change the data. It is therefore a file of its own, which only the users who
may write the database can read, and it is never stored in the database, where every reader and backup would have it.
A secret that others may know, such as one that was committed to git, is never used. It is replaced if no member runs.
"""

import logging
import os
import shlex
import stat
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from tempfile import mkstemp

from clusterkit.base.redaction import SecretBytes
from clusterkit.base.system.forks import no_fork
from clusterkit.core.disk.local_group import wait_for_lock
from clusterkit.core.disk.sharing import share_with_writers, writers_mode
from clusterkit.core.wire.cookies import MIN_COOKIE
from clusterkit.errors import StateError
from clusterkit.runtime import entropy, in_thread
from clusterkit.services.store.sql.roster import Roster
from clusterkit.services.store.sql.url import SqliteUrl

logger = logging.getLogger("clusterkit.store")

_MAX_SIZE = 1_024  # bytes


async def find_secret(url: SqliteUrl, roster: Roster) -> bytes | None:
    """Return the secret for a member, as `read_secret` does, but replace a refused secret if no member is running."""
    proposal = SecretBytes(entropy(32).hex().encode())
    with suppress(StateError):
        return await in_thread(partial(read_secret, url, proposal))
    if not await roster.refresh():  # a member that has started since the refusal has replaced the secret already
        with suppress(OSError):  # then the refusal stands, with its advice
            await in_thread(partial(_replace, Path(f"{url.path}-secret"), url.path, proposal))
    return await in_thread(partial(read_secret, url, proposal))


def read_secret(url: SqliteUrl, proposal: bytes | None) -> bytes | None:
    """Return the secret of an existing database. If it has none yet, ``proposal`` becomes its secret. This blocks.

    Returns None if there is no secret and no proposal. It also returns None, and logs why, if this user cannot read or
    create the file: the node then works through the database alone. Raises `StateError` if a user who may not write the
    database could have read or written the file.
    """
    path = Path(f"{url.path}-secret")
    try:
        if not os.path.lexists(path):
            if proposal is None:
                return None
            _create(path, url.path, proposal, os.link)
        return _read(path, url.path)
    except OSError as error:
        logger.warning(
            "cannot use %s (%s), so this process cannot reach the processes of other users or services that share the"
            " database. Let it create files in that folder, and give the file the owner and group of the database, with"
            " mode 660 if that group may write the database",
            path,
            error.strerror or error,
        )
        return None


def _replace(path: Path, database: Path, secret: bytes) -> None:
    """Replace the secret file at ``path`` with ``secret``, if it is a regular file that is unsafe or invalid.

    If several processes start together, only the first process replaces the file.
    """
    if not stat.S_ISREG(path.lstat().st_mode):
        return
    with no_fork, closing(wait_for_lock(path, create=False)):
        try:
            _read(path, database)
        except StateError:
            _create(path, database, secret, os.replace)
            logger.warning("%s was open to other users or invalid, so it has a new secret. Keep it out of git", path)


def _create(path: Path, database: Path, secret: bytes, publish: Callable[[str, Path], None]) -> None:
    """Create the file with its content and permissions in one step. With `os.link`, a faster process wins."""
    descriptor, name = mkstemp(prefix=f"{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            share_with_writers(descriptor, Path(name), database)
            file.write(secret)
            file.flush()
            os.fsync(descriptor)
        with suppress(FileExistsError):
            publish(name, path)
    finally:
        Path(name).unlink(missing_ok=True)


def _read(path: Path, database: Path) -> bytes:
    if not stat.S_ISREG(path.lstat().st_mode):
        raise _refusal(path, "is a link or a special file")
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        status, wanted = os.fstat(file.fileno()), database.stat()
        if not _is_owned_by_writer(status, wanted, path.parent.stat()):
            raise _refusal(path, f"belongs to user {status.st_uid}, who is not known to be a writer of {database}")
        if status.st_mode & 0o066 & ~writers_mode(wanted, status.st_gid):
            mode = stat.S_IMODE(status.st_mode)
            raise _refusal(
                path, f"is open to users who may not write {database} (mode {mode:o}, group {status.st_gid})"
            )
        secret = SecretBytes(file.read(_MAX_SIZE + 1))
        if not MIN_COOKIE <= len(secret) <= _MAX_SIZE:
            raise _refusal(path, "does not contain a secret")
        share_with_writers(file.fileno(), path, database)  # the database may have more writers by now
    return secret


def _is_owned_by_writer(file: os.stat_result, database: os.stat_result, folder: os.stat_result) -> bool:
    """Return whether the owner of a file may write the database. Only a member of a group can give a file that group."""
    if file.st_uid in (0, os.geteuid(), database.st_uid) or database.st_mode & stat.S_IWOTH:
        return True
    anyone_gets_group = folder.st_mode & stat.S_IWOTH and folder.st_gid == file.st_gid and folder.st_mode & stat.S_ISGID
    return bool(database.st_mode & stat.S_IWGRP) and file.st_gid == database.st_gid and not anyone_gets_group


def _refusal(path: Path, problem: str) -> StateError:
    return StateError(
        f"{path} {problem}. Stop the processes that use the database, and run `rm {shlex.quote(str(path))}`: the next"
        " one creates a new secret"
    )
