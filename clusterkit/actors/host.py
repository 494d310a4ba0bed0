"""`Host`: what an actor, or a capability, needs of the node that it runs on.

`clusterkit.node.Node` has all of this. It is built on top of the actors and capabilities, so they cannot import it.
"""

from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from clusterkit.actors.gen_server import GenServer
from clusterkit.actors.inspection import ActorInfo
from clusterkit.actors.process import Process
from clusterkit.actors.ref import Ref
from clusterkit.core.identity import NodeId
from clusterkit.gossip.ring import GossipRing
from clusterkit.kernel.kernel import Kernel

A = TypeVar("A", bound=GenServer)


class Host(Protocol):
    """An open node."""

    @property
    def closing_deadline(self) -> float:
        """While the node closes: when it has to be closed, in loop time."""

    @property
    def kernel(self) -> Kernel:
        """Messages and links of the node, its identity, settings, events and telemetry."""

    @property
    def ring(self) -> GossipRing:
        """The members, and what each of them announces."""

    def spawn(
        self,
        actor: GenServer,
        name: str | None = None,
        *,
        parent: Process | None = None,
        on_end: Callable[[Process, object], bool] | None = None,
        make: Callable[..., Process] = Process,
    ) -> Process:
        """Start an actor and return at once: its ``init`` runs soon, and ``started`` is done when that has.

        ``name`` may begin with "clusterkit.". An actor with a ``parent`` ends with it. ``on_end(process, reason)`` runs
        when the actor has ended; if it returns True, monitors are notified only after `Process.release`. ``make`` is
        a subclass of `Process` that runs the actor.
        """

    async def stop(self, ref: Ref[Any] | str, reason: object = "normal") -> None:
        """Stop an actor after its queued messages. Raises `NoSuchServer`."""

    def ref(self, cls: type[A], name: str, *, on: NodeId | str | None = None) -> Ref[A]:
        """Refer to a named actor on this node, or ``on`` another one."""

    def whereis(self, name: str, /) -> Ref[GenServer] | None:
        """Return the actor that has a name on this node, or None."""

    def inspect(self) -> list[ActorInfo]:
        """List the actors of this node."""

    def stats(self) -> dict[str, int]:
        """Return the counters of this node, by name."""
