"""The app for the command-line tests: an actor that replies, fails or hangs, a service and a cache."""

import asyncio
from typing import Any

from clusterkit import GenServer, Node, UnknownKey, on
from clusterkit.services.cache.group import CacheGroup


class Clerk(GenServer):
    """Has handlers that succeed and handlers that fail."""

    async def init(self) -> None:
        self._cast: list[Any] = []

    @on("echo")
    async def echo(self, data: Any) -> Any:
        return data

    @on("name")
    async def name(self, _: Any) -> str:
        return self.node.id.name

    @on("fail")
    async def fail(self, data: Any) -> None:
        raise LookupError(f"no {data}")

    @on("note")
    async def note(self, data: Any) -> None:
        self._cast.append(data)

    @on("noted")
    async def noted(self, _: Any) -> list[Any]:
        return self._cast


class Sleeper(GenServer):
    """Never answers."""

    @on("hang")
    async def hang(self, _: Any) -> None:
        await asyncio.get_running_loop().create_future()


async def load(key: str) -> Any:
    if key == "nosuch":
        raise UnknownKey(key)
    return {"length": len(key)}


async def main(node: Node) -> None:
    await node.start(Clerk(), name="clerk")
    await node.start(Sleeper(), name="sleeper")
    CacheGroup(node, "lengths", load)
    node.ring.set_ready(True)  # this function never returns; the tests wait for the service below
    await node.services.register("clerk", "clerking", requirements=["paper"])
    print("app runs", flush=True)
    await asyncio.get_running_loop().create_future()
