"""A process that streams answers of two seconds."""

import asyncio

from clusterkit import GenServer, Node, call
from clusterkit.testing.child import report

WORDS = list(range(10))


class Model(GenServer):
    @call(timeout=60)
    async def answer(self):
        with self.node.delay_close():
            for word in WORDS:
                await asyncio.sleep(0.2)
                yield word


async def serve(_):
    async with Node("answers", ready=False) as node:
        await node.start(Model(), name="model")
        node.ring.set_ready(True)
        await node.ring.converged(timeout=60)
        asyncio.get_running_loop().call_later(0.1, lambda: report(name=node.id.name))  # once it handles signals
        await node.run_until_signal()
