"""Processes that take the lock "index"."""

import asyncio

import clusterkit
from clusterkit import Config, Node
from clusterkit.testing.child import report

CONFIG = Config(lock_lease=600.0, call_timeout=60.0, watchdog=None)


async def read(_):
    async with Node("locks", config=CONFIG) as node, node.lock("index", shared=True):
        report(reading=True)
        await asyncio.Event().wait()


async def write(_):
    async with Node("locks", config=CONFIG) as node, node.topic("leave").subscribe() as messages:
        report(source=clusterkit.__file__)
        async with node.lock("index") as lock:
            report(token=lock.token)
            await anext(messages.values())
        report(listed=await node.locks.list())
