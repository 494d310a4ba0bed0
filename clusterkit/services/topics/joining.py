"""Lets a node that has just joined a ring learn the subscribers, so that its first answer about them is right.

The node asks the member that accepted it which nodes have subscribers, and waits for their lists. In a ring without
subscribers, that is one request. Nodes that do not answer in time delay the join only briefly, and report later.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress

from clusterkit.base.backoff import Backoff
from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ClusterError
from clusterkit.runtime import now
from clusterkit.services.topics.batch import SERVER
from clusterkit.services.topics.peers import Peers

_PAUSES = 0.001, 0.05  # seconds


async def ask_for_subscribed(kernel: Kernel, member: NodeId, deadline: float) -> set[str]:
    """Ask a member which other nodes have subscribers. Return an empty set if the member cannot answer."""
    with suppress(ClusterError):
        names = await kernel.call(Address(member, SERVER), "subscribed", (), {}, deadline - now())
        return set(names) - {kernel.id.name}
    return set()


async def wait_for_lists(peers: Peers, names: Collection[str], deadline: float) -> None:
    """Wait until this node knows the subscribers of the nodes in ``names``, or until ``deadline``.

    Some of these nodes may not be peers of this node yet. Peers that are down are not waited for.
    """

    def is_missing(name: str) -> bool:
        peer = peers.by_name.get(name)
        return peer is None or not (peer.is_known or peer.is_down)

    pauses = Backoff(*_PAUSES)
    while now() < deadline and any(map(is_missing, names)):  # noqa: ASYNC110 - the ring and the peers both change
        await asyncio.sleep(pauses.next())
