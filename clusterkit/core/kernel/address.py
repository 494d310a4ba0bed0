"""Addresses of actors: a node, and a name or serial number on it."""

from dataclasses import dataclass

from clusterkit.base.identity import NodeId


@dataclass(frozen=True, slots=True, eq=False)
class Address:
    """A node, and the name or serial number of an actor on it.

    ``node`` is None for the local node. A ``pinned`` address is valid for only one incarnation of the node. Addresses
    are equal if they refer to the same actor: nodes are compared by name, and also by incarnation if pinned.
    """

    node: NodeId | None
    to: str | int
    pinned: bool = False

    @property
    def key(self) -> tuple[str | None, int, str | int]:
        """The fields that are compared: the node's name, its incarnation if pinned, and the actor."""
        if self.node is None:
            return None, 0, self.to
        return self.node.name, self.node.incarnation if self.pinned else 0, self.to

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Address) and self.key == other.key

    def __hash__(self) -> int:
        return hash(self.key)

    def __str__(self) -> str:
        server = self.to if isinstance(self.to, str) else f"#{self.to}"
        return f"{server} on {self.node.name}" if self.node else str(server)


class OneWayAddress(Address):
    """The address of a call that the program does not wait for, because it carries a cast or a publication."""

    __slots__ = ()


class LeaseAddress(Address):
    """The address of a small call that only keeps a lease alive. It announces nothing, so it may pass any message."""

    __slots__ = ()


class ChosenAddress(Address):
    """The address of a local actor that could as well be on another node, so that its messages are copied.

    The program has named the node, as with ``on=``, or has got the actor from a pool or in a message.
    """

    __slots__ = ()


def as_chosen(address: Address) -> Address:
    """Return a `ChosenAddress` for a program's local actor, and any other address unchanged."""
    if address.node is None and not str(address.to).startswith("clusterkit."):
        return ChosenAddress(None, address.to)
    return address


def missing(to: str | int, node: str) -> str:
    """Return the error message for a missing actor. Serial numbers are never reused, so such an actor has exited.

    >>> missing("greeter", "a"), missing(5, "a")
    ("no server 'greeter' runs on a", 'actor #5 of a has ended')
    """
    return f"no server {to!r} runs on {node}" if isinstance(to, str) else f"actor #{to} of {node} has ended"
