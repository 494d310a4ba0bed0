"""The gate manager. It seats each player at the gate with the fewest players.

CLUSTERKIT_COOKIE=... python -m examples.find_services.manager
"""

from collections import Counter

from clusterkit import NoOffer, call
from examples.find_services.role import Role, main


class GateManager(Role):
    module, resource, requires = "manager", "gate_manager", ("gate_server",)

    def __init__(self) -> None:
        self.seats: dict[str, str] = {}
        """The node of each player's gate."""

    @call
    async def enter(self, player: str) -> str:
        """Return the node whose gate a player should use. A seated player keeps their seat."""
        gates = [offer.peer.name for offer in self.node.services.get_requirements()]
        if not gates:
            raise NoOffer("no gate is open", self.requires)
        if self.seats.get(player) not in gates:
            taken = Counter(self.seats.values())
            self.seats[player] = min(gates, key=lambda gate: (taken[gate], gate))
        return self.seats[player]

    @call
    async def seated(self, gate: str, players: list[str]) -> None:
        """Record the players of a gate. A restarted manager learns all seats this way."""
        self.seats.update(dict.fromkeys(players, gate))

    def lost(self, node: str) -> None:
        self.seats = {player: gate for player, gate in self.seats.items() if gate != node}


if __name__ == "__main__":
    main("manager", lambda _: GateManager())
