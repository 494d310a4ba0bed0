"""List the actors by key of one class, on all members that host the class."""

import asyncio
from typing import Any

from clusterkit.actors.host import Host
from clusterkit.errors import CallError
from clusterkit.keyed.holder import ClassHolder
from clusterkit.keyed.owners import SERVER_PREFIX

_TIMEOUT = 3.0  # seconds to wait for a member's reply
_ROW = 2_400  # maximum bytes for one key with its figures or its error


async def describe_class(node: Host, name: str, limit: int) -> dict[str, Any]:
    """Describe each host's ``limit`` busiest keys, or as many as fit into a message, and list all classes."""
    members = node.ring.members
    classes = {
        key.removeprefix(SERVER_PREFIX) for member in members for key in member.meta if key.startswith(SERVER_PREFIX)
    }
    holders = [member.name for member in members if SERVER_PREFIX + name in member.meta]
    limit = min(limit, node.kernel.config.message_limit // (2 * _ROW * max(1, len(holders))))

    async def report(member: str) -> dict[str, Any]:
        holder = node.ref(ClassHolder, SERVER_PREFIX + name, on=member).with_(timeout=_TIMEOUT)
        try:
            return {"member": member, **await holder.call(ClassHolder.report, limit)}
        except CallError as error:
            return {"member": member, "error": type(error).__name__}

    return {"classes": sorted(classes), "members": await asyncio.gather(*map(report, holders))}
