"""Checks whether the nodes of a cluster agree on its members. All three kinds of cluster use this in `settle`."""

from collections.abc import Iterable

from clusterkit.node import Node

View = tuple[str, ...]


def view(node: Node) -> View:
    """Return a node's view of the ring, with one line for each member."""
    return tuple(
        f"{m.node}/{m.node.incarnation} {m.state} {'ready' if m.ready else 'not ready'} x{m.weight}"
        for m in node.ring.members
    )


def filled_mailboxes(node: Node) -> list[str]:
    """Return the actors of a node with queued messages."""
    boxes = [process.mailbox for process in node._actors.processes.values()]  # noqa: SLF001 - Node shows no mailboxes
    return [box.shown for box in boxes if len(box)]


def unacknowledged(node: Node) -> list[str]:
    """Return the peers that have not acknowledged all messages of a node. Ring messages do not count."""
    links = node.kernel.links
    return [link.peer.name for link in links if len(link.session)]


def disagreement(nodes: Iterable[Node]) -> str | None:
    """Return how the views of nodes differ, or which node the others do not see alive; None if they agree."""
    views = {node.id.name: view(node) for node in nodes}
    if len(set(views.values())) > 1:
        return "\n".join(f"{name} sees {', '.join(seen)}" for name, seen in views.items())
    for node in nodes:
        me = f"{node.id}/{node.id.incarnation} alive"
        if views and not any(line.startswith(me) for line in next(iter(views.values()))):
            return f"no node sees {me}"
    return None
