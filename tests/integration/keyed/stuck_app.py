"""A cart that can get stuck."""

import asyncio

from clusterkit import Node, call
from tests.support.carts import Cart


class StuckCart(Cart):
    def __init__(self) -> None:
        self._looks = 0

    @call
    async def hang(self) -> None:
        self.items["half"] = 1
        await self.node.store("hanging").put(self.key, True)
        await asyncio.Event().wait()

    @call
    async def look(self) -> int:
        """Return how often this instance has been asked, which a restart would reset."""
        self._looks += 1
        return self._looks


async def hold_carts(node: Node) -> None:
    node.actors(StuckCart, name="Cart")


async def get_stuck(node: Node, key: str) -> asyncio.Task[None]:
    """Return a call whose handler has begun to wait forever."""
    hanging = node.store("hanging")
    await hanging.delete(key)
    calling = asyncio.create_task(node.actors(StuckCart).with_(timeout=300)[key].hang())
    async with asyncio.timeout(60):
        while not await hanging.get(key):
            await asyncio.sleep(0.01)
    return calling
