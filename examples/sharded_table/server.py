"""One node of the table: `python -m examples.sharded_table.server a@127.0.0.1:7001 [SEED ...]`."""

import asyncio
import sys

from clusterkit import Node
from examples.sharded_table.table import Shard


async def main(address: str, *seeds: str) -> None:
    async with Node(address) as node:  # the cookie comes from CLUSTERKIT_COOKIE
        await node.start(Shard(), name="shard", link=True)
        await node.ring.join("table", seeds)
        print(node.id, flush=True)
        await node.run_until_signal()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
