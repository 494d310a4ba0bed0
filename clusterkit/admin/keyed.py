"""List the actors by key of one class, on all members that hold it."""

import asyncio
from typing import Any

from clusterkit.actors.host import Host
from clusterkit.errors import CallError
from clusterkit.keyed.holder import ClassHolder
from clusterkit.keyed.owners import SERVER_PREFIX

_PATIENCE = 3.0  # seconds for the answer of a member
_ROW = 2_400  # bytes of a key with its figures or its error, at most


async def describe_class(node: Host, name: str, limit: int) -> dict[str, Any]:
    """Describe the ``limit`` busiest keys of each holder, or as many as fit into a message; and name all classes."""
    members = node.ring.members
    classes = {
        key.removeprefix(SERVER_PREFIX) for each in members for key in each.meta if key.startswith(SERVER_PREFIX)
    }
    holders = [each.name for each in members if SERVER_PREFIX + name in each.meta]
    limit = min(limit, node.kernel.config.message_limit // (2 * _ROW * max(1, len(holders))))

    async def report(member: str) -> dict[str, Any]:
        holder = node.ref(ClassHolder, SERVER_PREFIX + name, on=member).with_(timeout=_PATIENCE)
        try:
            return {"member": member, **await holder.call(ClassHolder.report, limit)}
        except CallError as error:
            return {"member": member, "error": type(error).__name__}

    return {"classes": sorted(classes), "members": await asyncio.gather(*map(report, holders))}
