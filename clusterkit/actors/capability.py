"""Capabilities: what a folder gives to every node, as the service registry and the command server are given.

To add one, write a class that is made from a `Host` and has ``aclose``, and register it with a line in the body of
`clusterkit.node.Node`: ``topic = Provided(Topics)``. Then ``node.topic`` is the `Topics` of that node. A `Shortcut` makes one
of its methods a method of the node.
"""

from collections.abc import Callable
from types import MethodType
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, overload

from clusterkit.actors.host import Host


class Capability(Protocol):
    """One node's part in something that the nodes do together.

    It is made when the node opens, in the order of the lines in `Node`. The node accepts connections when the actors
    that it spawned have started. Those actors stop last, after the actors of the program.
    """

    async def aclose(self) -> None:
        """Withdraw: the node begins to close, and all actors still run. The capability made last is closed first."""


C = TypeVar("C", bound=Capability)
P = ParamSpec("P")
R = TypeVar("R")


class Provided(Generic[C]):
    """An attribute of `Node` that is a capability of each open node."""

    def __init__(self, make: Callable[[Host], C]) -> None:
        self._make = make
        self.__doc__ = make.__doc__

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    @overload
    def __get__(self, node: None, owner: type) -> Self: ...
    @overload
    def __get__(self, node: Host, owner: type) -> C: ...
    def __get__(self, node: Any, owner: type) -> Any:
        """Raise `UsageError` for a node that is not open; `open` puts the capability in front of this method."""
        if node is None:
            return self
        raise AttributeError(f"{node.kernel.id.name} has no {self.name} yet")

    def open(self, node: Host) -> C:
        """Make the capability of a node."""
        made = vars(node)[self.name] = self._make(node)
        return made


class Shortcut(Generic[P, R]):
    """An attribute of `Node` that is a method of one of its capabilities."""

    def __init__(self, capability: Provided[C], method: Callable[Concatenate[C, P], R]) -> None:
        self._capability = capability
        self._method: Callable[..., R] = method
        self.__doc__ = method.__doc__

    @overload
    def __get__(self, node: None, owner: type) -> Self: ...
    @overload
    def __get__(self, node: Host, owner: type) -> Callable[P, R]: ...
    def __get__(self, node: Any, owner: type) -> Any:
        """Return the method, bound to the capability of this node."""
        if node is None:
            return self
        return MethodType(self._method, getattr(node, self._capability.name))
