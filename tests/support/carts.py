"""The keyed actor that most tests use, and a simulated ring that hosts it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from clusterkit import Actors, Config, GenServer, Node, Stop, call, cast
from clusterkit.testing import Conditions, SimCluster


class Cart(GenServer):
    items: dict[str, int]
    extra: Any = None
    crash_on = (ZeroDivisionError,)

    @call
    async def add(self, item: str, after: float = 0.0) -> int:
        await asyncio.sleep(after)
        self.items[item] = self.items.get(item, 0) + 1
        return self.items[item]

    @cast
    async def drop_in(self, item: str, after: float = 0.0) -> None:
        await self.add(item, after)

    @call
    async def read(self) -> dict[str, int]:
        return self.items

    @call
    async def where(self) -> str:
        return self.node.id.name

    @call
    async def keep(self, value: Any) -> Any:
        former, self.extra = self.extra, value
        return former

    @call
    async def add_and(self, then: str) -> str:
        await self.add(then)
        match then:
            case "raise":
                raise KeyError(self.key)
            case "crash":
                raise ZeroDivisionError
            case "stop":
                raise Stop(reply="stopped")
            case "delete":
                self.delete_state()
            case _:
                self.extra = bytes(2 << 20) if then == "grow" else object()
        return "done"

    @cast
    async def crash(self) -> None:
        await self.add_and("crash")

    @call
    async def add_to(self, other: str, after: float = 0.0) -> int:
        await asyncio.sleep(after)
        return await self.node.actors(Cart)[other].add("gift")

    @call(concurrent=True)
    async def add_beside(self, item: str, after: float) -> int:
        return await self.add(item, after)

    @call
    async def add_deferred(self, item: str, after: float) -> int:
        return self.defer(self.caller, self.add(item, after))


@asynccontextmanager
async def actor_ring(
    cls: type[GenServer], names: str = "abc", config: Config | None = None, **options: Any
) -> AsyncIterator[SimCluster]:
    """Run a simulated ring whose members host an actor class. A member named "z" only calls the actors."""

    async def app(node: Node) -> None:
        node.actors(cls, hold=node.id.name != "z", **options)

    async with SimCluster(names, app=app, config=config, conditions=Conditions(0.001, 0.001)) as sim:
        await sim.settle()  # this also runs on releases that lack `strict`
        yield sim


def key_owned_by(actors: Actors[Any], member: str, prefix: str = "key") -> str:
    """Return a key that a member owns."""
    keys = (f"{prefix}-{number}" for number in range(1_000))
    return next(key for key in keys if (owner := actors.owner(key)) and owner.name == member)


def count_actors(sim: SimCluster, cls: type[GenServer] = Cart) -> int:
    """Count the actors of a class on all members."""
    return sum(actor.kind == cls.__name__ for node in sim.running for actor in node.inspect())


def count_writes(sim: SimCluster) -> int:
    """Count the writes of all members to the store."""
    return sum(times for node in sim.running for (kind, _), times in node.store.operations.items() if kind != "get")
