"""Keeps a test, a second checkout or a staging site out of the real group on its machine (`core.disk.sites`)."""

import asyncio
import logging
import os
from functools import partial

from clusterkit.core.disk.sites import Program, Site, SiteFile, Verdict
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.errors import ConfigError
from clusterkit.runtime import in_thread, now, uninterrupted

logger = logging.getLogger("clusterkit.ring")

_HOLDER_TIMEOUT = 5.0  # seconds for the worker that holds a directory to be admitted or refused
_POLL = 0.05  # seconds
_APART = "If they are separate sites, such as a test and a server, give each its own group name or CLUSTERKIT_LOCAL_DIR"


async def check_site(file: SiteFile, directory: StateDirectory) -> None:
    """Raise `ConfigError` if this node must not join the nodes on its machine. Call it once the store is open."""
    assert directory.shared is not None
    site = Site(directory.shared.key, str(directory.shared.path), Program(os.getpid(), os.getppid()))
    group, path = directory.shared.group, site.path

    # If another worker holds this directory, the verdict may have to wait until that worker is admitted or refused.
    deadline = now() + _HOLDER_TIMEOUT
    while (verdict := await _enter(file, site, directory)) is None:
        if now() > deadline:  # the holder has left no verdict, and must not keep this node from starting
            return
        await asyncio.sleep(_POLL)
        await directory.take_over()  # which succeeds if the holder was refused
        if directory.keeps and not directory.stores:  # the holder may not have closed the store's file yet
            raise ConfigError(
                f"group {group!r} is running on this machine with another state directory than {path}. {_APART}"
            )

    # Keep the site's file up to date, for the nodes that start later.
    directory.on_stores = file.note_stores
    file.note_stores(directory.stores)

    # If the group also runs with another directory, warn or refuse.
    if (other := verdict.other) is None:
        return
    if verdict.is_admitted:
        text = "the state directories %s and %s now belong to one group, %s, and share their data. %s"
        logger.warning(text, path, other.path, group, _APART)
    elif directory.stores and other.stores:
        raise ConfigError(
            f"group {group!r} is running on this machine with the state directory {other.path}, and {path} has another store."
            f" {_APART}. To combine their data, use `clusterkit store export` and `clusterkit store import`"
        )
    else:
        raise ConfigError(
            f"group {group!r} is running on this machine with the state directory {other.path}. That and {path} are in"
            " different folders, and would share their data permanently."
            f" {_APART}. If they belong together, give them the same state_dir, or directories in the same folder; a"
            " symbolic link is enough"
        )


@uninterrupted  # the thread publishes the site even if the caller is cancelled
async def _enter(file: SiteFile, site: Site, directory: StateDirectory) -> Verdict | None:
    return await in_thread(partial(file.enter, site._replace(stores=directory.stores, knows_stores=directory.keeps)))
