"""A gate server, where players play. There may be any number of them.

CLUSTERKIT_COOKIE=... python -m examples.find_services.gate gate1
"""

from contextlib import aclosing

from clusterkit import CallError, NoOffer, ServiceOnline, call
from examples.find_services.contact import DataContact
from examples.find_services.manager import GateManager
from examples.find_services.role import Role, main


class GateServer(Role):
    module, resource, requires = "gate", "gate_server", (GateManager.resource, DataContact.resource)

    def __init__(self) -> None:
        self.best: dict[str, int] = {}
        """The best scores of the players at this gate."""

    async def init(self) -> None:
        await super().init()
        self.create_task(self.greet_managers())

    async def greet_managers(self) -> None:
        """Send this gate's players to the current manager, and to each manager that starts later."""
        async with aclosing(self.node.services.watch(GateManager.resource)) as events:
            async for event in events:
                if isinstance(event, ServiceOnline):
                    manager = self.node.ref(GateManager, event.offer.module, on=event.offer.peer)
                    try:
                        await manager.call(GateManager.seated, self.node.id.name, list(self.best))
                    except CallError as error:
                        self.say(f"{event.offer.peer.name} is gone again: {error}")

    @call(concurrent=True)
    async def login(self, player: str) -> int:
        """Log a player in, and return their best score. Known players can continue while the data service is down."""
        try:
            self.best[player] = await self.one(DataContact).call(DataContact.load, player)
        except CallError, NoOffer:
            if player not in self.best:
                raise
        return self.best[player]

    @call(concurrent=True)
    async def score(self, player: str, score: int) -> int:
        """Record a score. It counts once it is saved."""
        self.best[player] = await self.one(DataContact).call(DataContact.save, player, score)
        return self.best[player]


if __name__ == "__main__":
    main("gate1", lambda _: GateServer())
