"""Changes to the file of a running member: it gets a new replica id, or makes room for the store of another ring.

The member closes the file and is a spare meanwhile. To the protocol, one replica crashes and another one starts.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from clusterkit.core.actors.running.host import Host
from clusterkit.core.disk.sqlite import sync_directory
from clusterkit.errors import ClusterError, StoreError
from clusterkit.runtime import entropy, environment, in_thread_or_here, uninterrupted
from clusterkit.services.store.protocol.lineage import Lineage
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.replication.replica_file import FILE, ReplicaFile

logger = logging.getLogger("clusterkit.store")

FORMER = "former"
"""The folder in a state directory that has the files of former rings, each as ``<ring id>.<file id>.sqlite``."""
_LEFT = "store.left"  # has the id of a replica whose member left a store that other members continued
_Open = Callable[[], ReplicaFile]


async def rename_replica(node: Host, member: StoreMember, file: ReplicaFile, other: Lineage) -> None:
    """Continue under a new replica id, because the former id belongs to a file with another lineage."""
    replica = f"{node.kernel.id.name}/d{entropy(4).hex()}"

    def rename(_: Path, open_file: _Open) -> ReplicaFile:
        renamed = open_file()
        try:
            renamed.rename(replica, file.lineage.diverged_at(other))
        except BaseException:
            renamed.close()
            raise
        return renamed

    await _change(node, member, file, rename)


async def change_ring(node: Host, member: StoreMember, file: ReplicaFile, former: str, ring: str) -> None:
    """Set the file aside, and continue with the file that was once set aside for ``ring``, or with a new file."""

    def exchange(directory: Path, open_file: _Open) -> ReplicaFile:
        if (directory / f"{FILE}-wal").exists():
            raise StoreError(f"{directory / FILE} cannot be set aside, because {FILE}-wal has not been written to it")
        (directory / FORMER).mkdir(mode=0o700, exist_ok=True)
        (directory / FILE).rename(directory / FORMER / f"{former or '_'}.{file.id}.sqlite")
        if (kept := file_of_ring(directory, ring)) is not None:
            kept.rename(directory / FILE)
        sync_directory(directory / FORMER)
        sync_directory(directory)
        return open_file()

    await _change(node, member, file, exchange)


def note_leave(directory: Path, replica: str, *, is_continued: bool) -> None:
    """Record whether other members continue the store that ``replica`` leaves while it is still a voter.

    The function `is_continued` reads this record.
    """
    with suppress(OSError):  # the ring that it might take the store to would refuse it
        if is_continued:
            (directory / _LEFT).write_text(replica)
        else:
            (directory / _LEFT).unlink(missing_ok=True)


def is_continued(directory: Path, replica: str) -> bool:
    """Return whether other members continued the store when a replica last left it."""
    with suppress(OSError, ValueError):
        return (directory / _LEFT).read_text() == replica
    return False


def file_of_ring(directory: Path, ring: str) -> Path | None:
    """Return the file that was last set aside for a ring, if there is one."""
    files = [path for path in (directory / FORMER).glob("*.sqlite") if path.name.rsplit(".", 2)[0] == ring]
    return max(files, key=lambda path: path.stat().st_mtime, default=None)


@uninterrupted  # a thread opens and locks the file, and cannot be cancelled
async def _change(
    node: Host, member: StoreMember, file: ReplicaFile, change: Callable[[Path, _Open], ReplicaFile]
) -> None:
    """Close the member's file, call ``change`` in a thread, and continue with the file that it returns."""
    directory = node.ring.state_directory
    async with directory.changing:
        if member.file is not file or member.is_closed or (path := directory.path) is None:
            return

        # The member has no disk while the file is changed.
        await member.switch(None)
        new_id, disk = f"d{entropy(4).hex()}", None
        open_file = partial(ReplicaFile.open, path, node.kernel.id.name, new_id, environment().wall_time)

        try:
            disk = await in_thread_or_here(partial(change, path, open_file))
            await directory.is_latest(f"{FILE} {disk.id}", disk.opened)
            if directory.shared is not None:
                await in_thread_or_here(partial(directory.shared.note_replica, disk.replica))
            if not member.is_closed:
                await member.switch(disk)
        except (ClusterError, OSError) as error:
            logger.error("this node holds no replicas until it is restarted: %s", error)
            await member.switch(error if isinstance(error, StoreError) else StoreError(str(error)))
        finally:
            if disk is not None and member.file is not disk:
                # the member has closed meanwhile, or a step after the opening has failed
                await in_thread_or_here(disk.close)
