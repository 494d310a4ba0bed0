"""A worker of any release that writes under a lock, and runs numbered jobs with `once`, until it is stopped."""

import asyncio
from itertools import count
from time import monotonic

import clusterkit
from clusterkit import Config, Node, NoQuorum, StaleToken
from clusterkit.testing.child import report


async def work(given):
    config = Config(lock_lease=60, call_timeout=60, watchdog=None)
    async with Node(given["group"], config=config, **given["storage"]) as node:
        report(source=clusterkit.__file__)
        stopping = asyncio.create_task(node.run_until_signal())
        await asyncio.gather(hold(node, stopping), hold(node, stopping), run_jobs(node, stopping))


async def hold(node, stopping):
    while not stopping.done():
        async with node.lock("report") as lock:
            began = monotonic()
            try:
                await node.store(f"reports of {node.ring.id}").put("today", lock.token, fence=lock)
            except StaleToken:
                report(stale=lock.token)
            except NoQuorum as error:  # the worker that held the state directory has stopped during the write
                if error.executed != "maybe" or node.database is not None:
                    raise
            await asyncio.sleep(0.01)
            report(held=[began, monotonic(), lock.token])


async def run_jobs(node, stopping):
    """Begin with the first job, so that each new process asks again for all that are finished."""
    for number in count():
        if stopping.done():
            return
        if await node.once(f"job {number}", lambda: None):
            report(ran=number)
            await asyncio.sleep(0.2)
