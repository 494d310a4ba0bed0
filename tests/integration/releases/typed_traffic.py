"""A member and a client that both releases can run, to send each other long lists of objects."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

from pydantic import BaseModel

import clusterkit
from clusterkit import CacheGroup, Config, GenServer, Node, call, cast, connect, message
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE

CONFIG = Config(call_timeout=60)


@dataclass
class Line:
    sku: str
    price: Decimal


class Order(BaseModel):
    lines: list[Line]
    placed: datetime
    note: str | None = None


@message
@dataclass
class Seen:
    counts: dict[int, float]


def orders(count=100):
    return [
        Order(lines=[Line(f"{n}", Decimal(n))] * (n % 3), placed=datetime(2027, 1, 1, tzinfo=UTC)) for n in range(count)
    ]


def seen():
    return [Seen({n: 0.5}) for n in range(100)]


class Desk(GenServer):
    kept: list[Order]

    def __init__(self):
        self.kept = []

    @call
    async def echo(self, orders: list[Order], more: list[Seen]) -> tuple[list[Order], list[Seen]]:
        return orders, more

    @cast
    async def keep(self, orders: list[Order]) -> None:
        self.kept = orders

    @call
    async def take(self) -> list[Order]:
        kept, self.kept = self.kept, []
        return kept


class Tester(GenServer):
    @call
    async def try_all(self) -> str:
        await try_all(self.node, (100, 8_000))  # the second is sent in pieces
        assert await self.cache.get(f"from {self.node.id.name}") == orders()
        assert [await self.cache.get(f"key {number}") for number in range(8)] == [orders()] * 8
        return clusterkit.__version__

    async def init(self):
        async def load(_key):
            return orders()

        self.cache = CacheGroup(self.node, "orders", load, type=list[Order])


async def try_all(user, counts):
    """Send the lists to both members, and to keys on both, and then through a store and a topic."""
    desks = [user.ref(Desk, "desk", on=name).proxy for name in ("old", "new")]
    for count in counts:
        for desk in desks:
            assert await desk.echo(orders(count), more=seen()) == (orders(count), seen())
    for desk in (*desks, *(user.actors(Desk)[f"key {number}"] for number in range(8))):
        await desk.keep(orders())
        assert await desk.take() == orders()

    store, topic = user.store("orders", type=list[Order]), user.topic("orders", type=list[Order])
    assert await store.get("first") == orders()
    await store.put("first", orders())
    async with topic.subscribe() as subscription:
        await topic.publish(orders())
        assert await anext(subscription.values()) == orders()


async def set_up(node):
    await node.start(Desk(), name="desk")
    await node.start(Tester(), name="tester")
    node.actors(Desk)


async def member(addresses):
    address, seed = addresses
    async with Node(address, cookie=COOKIE, config=CONFIG) as node:
        await set_up(node)
        await node.ring.join("test", [seed])
        report(version=clusterkit.__version__)
        await node.run_until_signal()


async def client(address):
    async with connect([address], cookie=COOKIE, config=CONFIG) as user:
        await try_all(user, (100,))
    report(version=clusterkit.__version__)
