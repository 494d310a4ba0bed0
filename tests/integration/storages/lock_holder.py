"""A member that holds some locks until it is killed."""

import asyncio

from clusterkit import Config, Node
from clusterkit.testing.child import report


async def hold(given):
    config = Config(**given["config"])
    async with Node("c@127.0.0.1:0", cookie=given["cookie"], config=config, **given["storage"]) as node:
        await node.ring.join("test", [given["seed"]])
        async with node.lock("freed"), node.lock("listed"), node.semaphore("permits", 2):
            report(holds=True)
            await asyncio.Event().wait()
