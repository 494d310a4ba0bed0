"""Reads the record of a job's rate limit, and measures how close its starts were."""

import asyncio

from clusterkit.jobs.model.constants import STORE
from clusterkit.jobs.model.records import RATE, WORKER, load_holders, worker_of

TIMEOUT = 60.0  # seconds


async def holders_of(node, name):
    return load_holders(name, await node.store(STORE).get(RATE + name))


async def wait_for_holders(node, name, *, tokens, starts):
    """Wait until the record has so many tokens and starts."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            holders = await holders_of(node, name)
            if (len(holders.tokens), sum(holders.starts.values())) == (tokens, starts):
                return
            await asyncio.sleep(0.02)


async def wait_for_no_living_token(node, name):
    """Wait until the record has no token of a worker that has a lease."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            tokens = (await holders_of(node, name)).tokens
            if not await node.store(STORE).get_many([WORKER + worker_of(token) for token in tokens]):
                return
            await asyncio.sleep(0.1)


def shortest_span(times, limit):
    """Return the least seconds in which one more than ``limit`` of the sorted times fall."""
    return min(later - time for time, later in zip(times, times[limit:], strict=False))
