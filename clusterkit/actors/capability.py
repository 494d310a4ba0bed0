"""Capabilities: features that every node has, such as the service registry and the command server.

To add one, write a class whose constructor takes a `Host` and that has an ``aclose`` method. Register it in the body of
`clusterkit.node.Node` with a line such as ``topic = Provided(Topics)``. Then ``node.topic`` is that node's `Topics`.
A `Shortcut` exposes a method of the capability as a method of the node.
"""

from collections.abc import Callable
from types import MethodType
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, overload

from clusterkit.actors.host import Host


class Capability(Protocol):
    """One node's part of a cluster-wide feature.

    Capabilities are created when the node opens, in the order in which `Node` declares them. The node accepts
    connections once the actors that they spawned have started. Those actors stop last, after the program's actors.
    """

    async def aclose(self) -> None:
        """Shut down. Called in reverse order of creation when the node starts to close, while all actors still run."""


C = TypeVar("C", bound=Capability)
P = ParamSpec("P")
R = TypeVar("R")


class Provided(Generic[C]):
    """A descriptor on `Node` that gives each open node its own instance of a capability."""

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
        """Raise `UsageError` for a node that is not open. After `open`, an instance attribute hides this descriptor."""
        if node is None:
            return self
        raise AttributeError(f"{node.kernel.id.name} has no {self.name} yet")

    def open(self, node: Host) -> C:
        """Create the capability for a node."""
        made = vars(node)[self.name] = self._make(node)
        return made


class Shortcut(Generic[P, R]):
    """A descriptor on `Node` that exposes a method of one of its capabilities."""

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
