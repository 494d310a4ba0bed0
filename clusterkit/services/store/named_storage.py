"""Jobs, saved schedules and `once` exist to outlast a process, so a program must say where they are kept.

A database or a state directory says that, and so does ``database="memory"``. The pytest plugin and `ProcessCluster` say
it for their processes through `IMPLIED`.
"""

import os
from pathlib import Path
from typing import Final, Literal, TypeAlias

from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import has_state_directory
from clusterkit.errors import ConfigError
from clusterkit.services.store.sql.database import database_of

MEMORY: Final = "memory"
ONCE = "clusterkit.once"
"""The store with a key for each job of `once` that was finished in memory; see `services.locks.machine_history`."""
IMPLIED = "CLUSTERKIT_TEST_KEEPS"
"""A variable with the storage of nodes that name none: `MEMORY`, or "files" to keep `once` in the locks' file."""
Storage: TypeAlias = Path | Literal["memory", ""]
"""The choice of a node without a database: its own or its parent's state directory, memory, or nothing."""


def storage_of(node: Host) -> Path | str:
    """Return the `Storage` of a `Node`, which lower layers know only as a `Host`, or else the implied one."""
    named: Storage = vars(node)["_settings"].storage
    return named or os.environ.get(IMPLIED, "")


def check_storage(node: Host, subject: str) -> None:
    """Raise `ConfigError` if the node has no named storage. ``subject`` is what would be lost."""
    if not storage_of(node) and database_of(node) is None:
        raise ConfigError(
            f"node {node.kernel.id.name} has no storage for {subject}, so a restart would lose them. Give it"
            ' database="sqlite:///shop.db", another database, or a state_dir. To keep them only while a member runs,'
            ' or to join members of 0.12.0 without storage, give it database="memory".'
            " CLUSTERKIT_DATABASE takes the same values"
        )


def check_job_storage(node: Host) -> None:
    """Like `check_storage`, but another member's state directory counts too, because it then has the replicas."""
    if not storage_of(node) and database_of(node) is None and not any(map(has_state_directory, node.ring.members)):
        check_storage(node, "jobs and schedules")
