"""Uses every optional table of PostgreSQL. As a program, it does so for each line of its input, with any release."""

import asyncio
import sys

from clusterkit import Config, Node
from clusterkit.jobs.storage import index

CONFIG = Config(call_timeout=60, watchdog=None)
FEW = 2  # jobs that a listing sorts without the index by time


async def enqueue(node, ids):
    """Add a job for each letter, and do the upkeep of the indexes."""
    for job_id in ids:
        await node.jobs.enqueue("mail", id=job_id)
    await node.jobs.counts()
    await index.DatabaseIndex(node.database).keep_up()


async def newest(node):
    return "".join([info.id async for info in node.jobs.list(newest_first=True)])


async def visit(node):
    return await node.store._disposable("pages", 1_000_000).increment("visits")


async def use_all(node, ids):
    await enqueue(node, ids)
    return f"{await newest(node)} {await visit(node)}"


async def main(url):
    index._FEW = FEW
    async with Node("shop", database=url, config=CONFIG) as node:
        print(index.__file__, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, ids = line.split()
            print(await globals()[name](node, ids), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
