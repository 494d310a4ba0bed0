"""Opens the file in which a node with a state directory keeps its replicas."""

from functools import partial

from clusterkit.errors import StoreError
from clusterkit.gossip.state_directory import StateDirectory
from clusterkit.runtime import entropy, environment, in_thread, uninterrupted
from clusterkit.store.replication.journal import Disk
from clusterkit.store.replication.replica_file import FILE, ReplicaFile


def has_file(directory: StateDirectory) -> bool:
    """Return whether there are replicas from an earlier run."""
    path = directory.path
    return path is not None and any((path / name).exists() for name in (FILE, f"{FILE}-wal"))


@uninterrupted  # a thread opens and locks the file, and a thread cannot be cancelled
async def open_disk(directory: StateDirectory, name: str) -> Disk | None:
    """Open the file of a state directory, or create it; return None unless the node holds a directory.

    Raises `StoreError` and `StateError`.
    ``name`` is the node's name. It, or in a group the directory's name, becomes part of the replica id of a file that has
    none yet.
    """
    if (path := directory.path) is None or not directory.keeps:
        return None
    if directory.shared is not None:
        name = directory.shared.note.name  # the other members know a file of release 0.1 under this name
    file = await in_thread(partial(ReplicaFile.open, path, name, f"d{entropy(4).hex()}", environment().wall_time))
    try:
        if await directory.is_latest(f"{FILE} {file.id}", file.opened):
            if directory.shared is not None:
                await in_thread(partial(directory.shared.note_replica, file.replica))
            return file
        await in_thread(file.discount_opening)
        raise StoreError(
            f"{path / FILE} is an older copy of the file that this node last used, so it lacks promises and writes that"
            f" other members rely on. Move it away, with {FILE}-wal if that exists, and start the node again."
            " It then fetches its replicas from the other members",
            reason="damaged",
        )
    except BaseException:
        await in_thread(file.close)
        raise
