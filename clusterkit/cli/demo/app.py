"""The application on each node of the demo: a shop with carts, a topic for announcements and a run-once job."""

import asyncio
import os
import signal
import sys
from functools import partial
from pathlib import Path
from typing import ClassVar, TypedDict

from clusterkit.core.actors.gen_server import GenServer, NoReply
from clusterkit.core.actors.handlers import call
from clusterkit.node.node import Node
from clusterkit.services.topics.subscription import TopicMessage

SHOP = "shop"
"""The name of the `Shop` actor on every node."""

_TOPIC = "announcements"


class CartReply(TypedDict):
    """The items of a cart, and the node and the process that it runs in."""

    items: dict[str, int]
    node: str
    pid: int


class Cart(GenServer):
    """One customer's cart. It runs on whichever node owns the customer's key, and its fields are saved."""

    items: dict[str, int]
    held: ClassVar[int] = 0  # the calls that wait for this process to be killed

    @call
    async def add(self, item: str) -> CartReply:
        """Add an item, and describe the cart."""
        self.items[item] = self.items.get(item, 0) + 1
        return await self.show()

    @call
    async def add_slowly(self, item: str, victim: int) -> CartReply:
        """Add an item. In the process with the id ``victim``, never finish."""
        cart = await self.add(item)
        if os.getpid() == victim:
            Cart.held += 1
            await asyncio.Event().wait()
        return cart

    @call
    async def show(self) -> CartReply:
        """Return the items, and the node and process that the cart runs in."""
        return {"items": dict(self.items), "node": self.node.id.name, "pid": os.getpid()}


class Shop(GenServer):
    """Uses the cluster as an application would, when the demo asks it to."""

    def __init__(self, node: Node, announcements: list[str]) -> None:
        self._node = node
        self._carts = node.actors(Cart)
        self._announcements = announcements

    @call
    async def pid(self) -> int:
        """Return the id of this process."""
        return os.getpid()

    @call
    async def owners(self, customers: list[str]) -> list[str | None]:
        """Return the node that owns each customer's cart, according to this node."""
        return [owner.name if owner else None for owner in map(self._carts.owner, customers)]

    @call
    async def add(self, customers: list[str], item: str, timeout: float) -> list[CartReply]:
        """Add ``item`` to each customer's cart, on whichever node the cart runs, and return the carts' replies."""
        carts = self._carts.with_(timeout=timeout)
        return await asyncio.gather(*(carts[customer].add(item) for customer in customers))

    @call
    async def add_once(self, customer: str, item: str, victim: int, timeout: float) -> CartReply:
        """Add ``item`` to a cart with a call that is retried until it is answered, and return the reply."""
        return await self._carts.idempotent().with_(timeout=timeout)[customer].add_slowly(item, victim)

    @call
    async def show(self, customers: list[str], timeout: float) -> list[CartReply]:
        """Describe each customer's cart, wherever it runs."""
        carts = self._carts.with_(timeout=timeout)
        return await asyncio.gather(*(carts[customer].show() for customer in customers))

    @call
    async def announce(self, text: str) -> None:
        """Publish a message to all nodes."""
        await self.node.topic(_TOPIC).publish(text)

    @call
    async def announcements(self) -> list[str]:
        """Return the messages that this node's subscriber has received."""
        return self._announcements

    @call
    async def run_job(self, name: str, file: str) -> bool:
        """Run a job unless it has run before. Return whether it ran here."""
        return await self._node.once(name, partial(_record_run, Path(file), self.node.id.name))

    @call
    async def hold(self) -> None:
        """Accept a call and never reply, to stand for work that is in progress when the process dies."""
        Cart.held += 1
        raise NoReply

    @call
    async def held(self) -> int:
        """Return the number of calls that wait for this process to be killed."""
        return Cart.held


def _record_run(file: Path, name: str) -> None:
    """Append a line to a file, so that the demo can count the runs of a job without relying on the cluster."""
    with file.open("a") as runs:
        runs.write(f"{name}\n")


async def main(node: Node) -> None:
    """Run the shop until the demo's process exits, even if that process is killed."""
    announcements: list[str] = []
    _stop_when_stdin_closes()
    async with node.topic(_TOPIC).subscribe() as messages:
        await node.start(Shop(node, announcements), name=SHOP)
        node.ring.set_ready(True)  # the setup is complete, although this function does not return
        async for message in messages:
            if isinstance(message, TopicMessage):
                announcements.append(message.value)  # noqa: PERF401 - the stream never ends


def _stop_when_stdin_closes() -> None:
    loop, stdin = asyncio.get_running_loop(), sys.stdin.fileno()

    def readable() -> None:
        if not os.read(stdin, 4096):
            loop.remove_reader(stdin)
            signal.raise_signal(signal.SIGTERM)

    loop.add_reader(stdin, readable)
