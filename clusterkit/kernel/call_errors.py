"""The errors for messages that the kernel cannot send, or whose reply it cannot pass on."""

from clusterkit.core.identity import NodeId
from clusterkit.errors import CallTimeout, NodeDown, UnsupportedPayload
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Call
from clusterkit.kernel.turns import TIME_WAS_UP
from clusterkit.transport.links import Links
from clusterkit.values.wide import MAX_WIDTH, Wide
from clusterkit.wire.proof import Role


def too_late(me: NodeId, address: Address, handler: str) -> CallTimeout:
    """Return the error for a call whose deadline has passed before it was made."""
    text = f"the deadline passed before {handler!r} was sent to {address}: {TIME_WAS_UP}"
    return CallTimeout(text, node=address.node or me, target=f"{address.to}.{handler}", executed="no")


def no_link(me: NodeId, links: Links, address: Address, node: NodeId, handler: str) -> NodeDown:
    """Return the error for a message to a node to which there is no usable link."""
    link, target = links.get(node.name), f"{address.to}.{handler}"
    if link is not None and link.parting:
        return NodeDown(f"the link to {node.name} is being closed", node=node, target=target, reason="leaving")
    if link is not None or (address.pinned and node.name == me.name):
        text = f"{address} belongs to an earlier incarnation of {node.name}"
        return NodeDown(text, node=node, target=target, reason="restarted")
    known = ", ".join(sorted(other.peer.name for other in links if other.role is Role.NODE)) or "none"
    return NodeDown(f"no node {node.name!r} is known here (known: {known})", node=node, target=target, reason="unknown")


def for_client(reply: bytes, call: Call) -> bytes:
    """Return a packed reply that a member passes on. Raises `UnsupportedPayload` for a wide one."""
    if type(reply) is not Wide:
        return reply
    text = f"reply: a list or dict has too many elements; the maximum is {MAX_WIDTH} (only members accept more)"
    error = UnsupportedPayload(text, path="reply", target=call.target)
    error.executed = "maybe"
    raise error
