"""An app for ``clusterkit start`` with an actor, a service and a cache for the commands to query."""

from typing import Any

from clusterkit import GenServer, Node, on
from clusterkit.services.cache.group import CacheGroup


class Greeter(GenServer):
    """Says hello."""

    @on("hello")
    async def hello(self, data: Any) -> str:
        return f"hello {data}, this is {self.node.id.name}"


async def load(key: str) -> str:
    """Each key has a value."""
    return f"the score of {key}"


async def main(node: Node) -> None:
    """Start all three, and log that, so that a test can wait for it."""
    await node.start(Greeter(), name="greeter")
    CacheGroup(node, "scores", load, ttl=60.0)
    await node.services.register("greeter", "greetings", meta={"language": "en"})
    print("app runs", flush=True)
