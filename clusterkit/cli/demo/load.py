"""The application of ``clusterkit demo --dashboard``: the demo's shop, with customers who use every feature lightly."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from importlib.util import find_spec

from clusterkit.cli.demo import app
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import call
from clusterkit.errors import ClusterError
from clusterkit.jobs import current_job, job
from clusterkit.node.node import Node
from clusterkit.runtime import rng, wall_time

_PRICES = {"pear": 0.8, "tea": 3.5, "bread": 2.4, "honey": 6.0, "olives": 4.2, "rice": 1.9}
_CUSTOMERS = ("ada", "bob", "cleo", "dev", "eva", "finn", "gus", *(f"customer-{number}" for number in range(7, 200)))
_DECLINED = "order-1042"  # the job that fails until it is retried
_WAVE = 47.0  # seconds from one rush of customers to the next


class Stock(GenServer):
    """The stock of one product."""

    sold: int = 0

    @call
    async def sell(self) -> None:
        """Count a sale, after asking a warehouse that takes a few milliseconds."""
        await asyncio.sleep(rng("demo").uniform(0.001, 0.006))
        self.sold += 1


@job(name="send_receipt", keep_result=300)
async def send_receipt(customer: str) -> str:
    """Pretend to send an email, in steps."""
    for step in range(4):
        current_job().progress(step, 4, "sending")
        await asyncio.sleep(0.8)
    return f"sent to {customer}"


@job(name="restock", keep_result=300)
async def restock() -> None:
    """Pretend to order from the suppliers."""
    await asyncio.sleep(2.0)


async def main(node: Node) -> None:
    """Run the shop and its customers."""

    @job(name="charge_card", retries=0)
    async def charge_card(order: str, amount: float) -> str:
        attempts = node.store("payments")
        if await attempts.get(order) is None:
            await attempts.put(order, {"amount": amount, "declined": 1})
            raise ConnectionError("the bank did not answer; this demo job succeeds if you retry it")
        return "paid"

    async def prepare() -> None:
        for product, price in _PRICES.items():
            await node.store("prices").put(product, {"price": price, "currency": "EUR"})
        await node.jobs.enqueue(charge_card, _DECLINED, 18.5, id=_DECLINED)
        if find_spec("cronsim") is not None:
            await node.jobs.cron(restock, "* * * * *")

    async def start() -> None:
        while len(node.ring.alive) < 2 or not await _succeeds(prepare):  # noqa: ASYNC110 - until the store has a quorum
            await asyncio.sleep(0.5)
        await asyncio.gather(
            _repeat(partial(_shop, node), 0.15),
            _repeat(partial(_check_out, node), 8.0),
            _repeat(partial(_count_stock, node), 4.0),
        )

    node.actors(Stock)
    node.jobs.work(send_receipt, restock, charge_card)
    await asyncio.gather(app.main(node), _follow_orders(node), start())


async def _succeeds(work: Callable[[], Awaitable[None]]) -> bool:
    with suppress(ClusterError):  # while too many processes are down
        await work()
        return True
    return False


async def _repeat(work: Callable[[], Awaitable[None]], interval: float) -> None:
    while True:
        rush = 1.0 + 0.4 * math.sin(2 * math.pi * wall_time() / _WAVE)
        await asyncio.sleep(interval * rng("demo").uniform(0.5, 1.5) / rush)
        await _succeeds(work)


def _customer() -> str:
    """Choose a customer. Customers at the start of the list are chosen most often."""
    return _CUSTOMERS[int(len(_CUSTOMERS) * rng("demo").random() ** 3)]


async def _shop(node: Node) -> None:
    product = rng("demo").choice(list(_PRICES))
    await node.actors(app.Cart)[_customer()].add(product)
    await node.actors(Stock)[product].sell()


async def _check_out(node: Node) -> None:
    customer = _customer()
    await node.store("sessions").put(customer, {"member": node.id.name, "seen": round(wall_time())}, ttl=600)
    await node.topic("orders").publish({"customer": customer})
    await node.jobs.enqueue(send_receipt, customer)


async def _count_stock(node: Node) -> None:
    async with node.lock(f"stock:{rng('demo').choice(['north', 'south', 'east'])}"):
        await asyncio.sleep(3.0)


async def _follow_orders(node: Node) -> None:
    async with node.topic("orders").subscribe(name="analytics") as orders:
        async for _ in orders:
            pass
