"""A member and a client that hold some locks until they are killed."""

import asyncio

from clusterkit import Config, Node, connect
from clusterkit.testing.child import report


async def hold(given):
    config = Config(**given["config"])
    async with Node("c@127.0.0.1:0", cookie=given["cookie"], config=config, **given["storage"]) as node:
        await node.ring.join("test", [given["seed"]])
        async with node.lock("freed"), node.lock("listed"), node.semaphore("permits", 2):
            report(holds=True)
            await asyncio.Event().wait()


async def hold_as_client(given):
    config = Config(lock_lease=8.0)
    async with connect(given["seed"], cookie=given["cookie"], config=config) as client, client.lock("import"):
        report(holds=True)
        await asyncio.Event().wait()
