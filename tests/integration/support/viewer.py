"""An actor that reports its node's view of the ring."""

from clusterkit import GenServer, MemberDown, call
from clusterkit.core.gossip.members import State


class Viewer(GenServer):
    """Records the members that its node declares down."""

    def __init__(self) -> None:
        self.downs: list[str] = []

    async def init(self) -> None:
        self.node.ring.on(MemberDown, lambda event: self.downs.append(event.member.name))

    @call
    async def view(self) -> tuple[list[str], list[str]]:
        """Return the names of the live members, and the names of all members that were ever declared down."""
        alive = [member.name for member in self.node.ring.members if member.state is State.ALIVE]
        return sorted(alive), sorted(self.downs)
