"""The actors of `test_computing.py`, whose handlers block their child."""

import time

from clusterkit import GenServer, Node, call


class Model(GenServer):
    @call(timeout=60, concurrent=True)
    async def predict(self, seconds: float, data: bytes = b"") -> int:
        time.sleep(seconds)
        return len(data)

    @call(timeout=60)
    async def report(self, seconds: float) -> None:
        time.sleep(seconds)
        await self.node.topic("results").publish("done")


async def serve(node: Node) -> None:
    await node.start(Model(), name="model", link=True)
