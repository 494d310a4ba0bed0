"""The slow path of a remote message: the sender waits for room in the outbox or in the actor's mailbox."""

from clusterkit.errors import LinkFull
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Call
from clusterkit.kernel.pushback import MESSAGE_COST, Flow, FlowRouter
from clusterkit.transport.link import Link
from clusterkit.transport.senders import Room
from clusterkit.wire.session import Outgoing


async def wait_for_room(
    kernel: FlowRouter, link: Link, message: Outgoing, address: Address, handler: str, deadline: float
) -> None:
    """Queue a message once the full outbox has room. Raises `LinkFull` at the deadline.

    Casts and info messages do not wait for an unreachable peer. Calls do, because they fail, and free their room, when
    the ring declares the peer down.
    """
    call = message if isinstance(message, Call) else None
    room = Room.CHANGED
    while room is not Room.TAKEN:
        hopeless = call is None and link.out_of_reach
        room = await link.send_when_room(message, 0.0 if hopeless else deadline)
        if room is Room.CHANGED:
            assert address.node is not None
            kernel.link_to(address, address.node, handler)  # raises `NodeDown` if the link is closing
            if link.down and call is not None:
                raise call.node_down(link.why, "no")
        if room is Room.FULL:
            raise _full(link, address, handler)
    if call is not None:
        link.waiting[call.number] = call


def _full(link: Link, address: Address, handler: str) -> LinkFull:
    name, held = link.peer.name, f"{len(link.session)} messages, {link.session.size} bytes"
    text = f"the outbox to {name} stayed full ({held}): {address}, {handler!r}"
    if link.out_of_reach:
        text = (
            f"node {name} cannot be reached ({link.why}), and the outbox to it is full ({held}): {address}, {handler!r}"
        )
    return LinkFull(text, node=link.peer, target=f"{address.to}.{handler}")


async def send_when_room(
    kernel: FlowRouter, link: Link, message: Outgoing, address: Address, handler: str, deadline: float
) -> None:
    """Queue a message once the actor's mailbox, and then the outbox, has room."""
    await kernel.pushback.wait(link, address, handler, deadline)
    await wait_for_room(kernel, link, message, address, handler, deadline)
    flow: Flow = link.flows.get(address.to) or kernel.pushback.new_flow(link, address.to)
    flow.cost += len(message.body) + MESSAGE_COST
    if flow.cost >= flow.window:
        kernel.pushback.filled(link, flow, address)
