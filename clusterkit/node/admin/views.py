"""Describe a node, its members, its links and its actors in msgpack types, without asking other nodes."""

from dataclasses import asdict
from typing import Protocol, cast

from clusterkit.base.identity import NodeId
from clusterkit.base.version import __version__
from clusterkit.core.actors.inspection import ClassInfo
from clusterkit.core.actors.running.host import Host
from clusterkit.core.actors.running.process import Process
from clusterkit.core.gossip.driver import MembershipDriver
from clusterkit.core.gossip.members import Member, State, is_starting
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.link import Link
from clusterkit.core.wire.proof import Role
from clusterkit.node.admin.replies.actors import ActorRow, OfferRow, ServiceRow
from clusterkit.node.admin.replies.ring import EncryptedLinkRow, LinkRow, MemberState, NodeAddress, RingView, ViewMember
from clusterkit.services.keyed.classes import ActorClasses, StoreHost
from clusterkit.services.locks.locks import Locks
from clusterkit.services.registry.offers import ServiceNode
from clusterkit.services.registry.services import Services
from clusterkit.services.topics.topics import Topics


class AdminNode(StoreHost, Protocol):
    """The parts of an open `clusterkit.node.node.Node` that requests read. This layer cannot import `Node` itself."""

    topic: Topics
    locks: Locks
    services: Services
    actors: ActorClasses

    @property
    def ready(self) -> bool:
        """Whether the node has joined its ring and can use its storage."""

    def inspect_classes(self) -> dict[str, ClassInfo]:
        """Sum up the actors of the node by the name of their class."""


def find_process(node: Host, name: str | int) -> Process | None:
    """Return the process of the actor with this name or serial number, or None."""
    inbox = node.kernel.find(name)
    return inbox.holder if inbox is not None and isinstance(inbox.holder, Process) else None


def is_child(node: Host) -> bool:
    """Return whether a node is a child of ``Node.start_processes``."""
    return (me := node.ring.member(node.kernel.id.name)) is not None and bool(me.parent)


def package_version() -> str:
    """Return the version of the running code. The installed metadata can differ, as in a checkout."""
    return __version__


def describe_node(node: NodeId) -> NodeAddress:
    """Describe a node: its name, address and incarnation."""
    return {"name": node.name, "host": node.host, "port": node.port, "incarnation": node.incarnation}


def describe_member(member: Member) -> MemberState:
    """Describe a member, with its state as this node sees it."""
    node = member.node
    row: MemberState = {
        "name": node.name,
        "host": node.host,
        "port": node.port,
        "incarnation": node.incarnation,
        "state": str(member.state),
        "ready": member.ready,
        "weight": member.weight,
        "why": member.why,
    }
    if member.parent:
        row["parent"] = member.parent
    if is_starting(member):
        row["in_setup"] = True
    return row


def describe_services(node: ServiceNode) -> ServiceRow:
    """Describe the services that a member offers and requires."""
    offers: list[OfferRow] = [
        {
            "module": offer.module,
            "resource": offer.resource,
            "requirements": list(offer.requirements),
            "meta": dict(offer.meta),
            "healthy": offer.healthy,
        }
        for offer in node.offers
    ]
    peer, required, unmet = describe_node(node.peer), list(node.requirements), list(node.unmet)
    return {**peer, "online": node.online, "offers": offers, "requirements": required, "unmet": unmet}


# -- this node's view of the ring


def digests(kernel: Kernel, ring: GossipRing) -> tuple[str, str]:
    """Return the digests of the ring's entries and of the members' states. Both are empty outside a ring."""
    handler = kernel.inbound.ring
    if not ring.id or not isinstance(handler, MembershipDriver):
        return "", ""
    known, believed = handler.membership.digests
    return f"{known:016x}", f"{believed:016x}"


def describe_view(kernel: Kernel, ring: GossipRing) -> RingView:
    """Describe this node's view: the members with their states, and the open links."""
    digest, claims = digests(kernel, ring)
    members = ring.members
    seen: dict[str, ViewMember] = {
        member.name: {
            "incarnation": member.node.incarnation,
            "state": str(member.state),
            "host": member.node.host,
            "port": member.node.port,
            "weight": member.weight,
        }
        for member in members
    }
    reaches = {member.name: is_linked(kernel, member.name) for member in members}
    return RingView(
        name=kernel.id.name, ring=ring.id, digest=digest, claims_digest=claims, members=seen, reaches=reaches
    )


def describe_unreached(kernel: Kernel, ring: GossipRing) -> dict[str, str]:
    """List the members that this node does not see as alive or has no open link to, with the reason."""
    others = [member for member in ring.members if member.state is not State.LEFT]
    return {
        member.name: _why_unlinked(kernel, member.name) if member.state is State.ALIVE else str(member.state)
        for member in others
        if member.state is not State.ALIVE or not is_linked(kernel, member.name)
    }


def _why_unlinked(kernel: Kernel, name: str) -> str:
    link = kernel.links.get(name)
    return f"no link to {link.peer.address} ({link.why})" if link is not None and link.why else "no link"


def is_linked(kernel: Kernel, name: str) -> bool:
    """Check whether the link to a member is open; true for the node itself."""
    link = kernel.links.get(name)
    return name == kernel.id.name or (link is not None and link.open)


def queued_to(kernel: Kernel, name: str) -> int:
    """Return the number of messages to a member that are queued or not acknowledged."""
    link = kernel.links.get(name)
    return 0 if link is None else len(link.session)


# -- links and actors


def describe_links(kernel: Kernel, ring: GossipRing) -> list[LinkRow]:
    """List all links of this node, including links to clients."""
    return [_describe_link(link, ring) for link in kernel.links]


def _describe_link(link: Link, ring: GossipRing) -> LinkRow:
    session, connection, is_client = link.session, link.connection, link.role is Role.CLIENT
    row: LinkRow = {
        "name": link.peer.name,
        "role": "client" if is_client else "member" if ring.has(link.peer.name) else "seed",
        "open": link.open,
        "down": link.down,
        "why": link.why,
        "queued": max(0, len(session) - session.unacked),
        "unacked": session.unacked,
        "waiting": len(link.waiting),
        "sent": session.written,
        "received": session.received,
        "bytes_out": connection.bytes_out if connection is not None else 0,
        "bytes_in": connection.bytes_in if connection is not None else 0,
    }
    if connection is not None and connection.channel.is_encrypted:
        return EncryptedLinkRow(**row, encrypted=True)
    return row


def describe_actors(node: Host, limit: int) -> list[ActorRow]:
    """List this node's actors by serial number. If there are more than ``limit``, list the busiest first."""
    infos = node.inspect()
    if len(infos) > limit:
        infos = sorted(infos, key=lambda info: (info.handler is None, -info.depth, -info.handled))[:limit]
    return [cast("ActorRow", asdict(info)) for info in infos]
