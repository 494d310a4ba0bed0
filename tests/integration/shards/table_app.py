"""A copy of the table in docs/start/cluster.md."""

import asyncio
import sys

from clusterkit import Node, Shard, call, connect


class Table(Shard[str]):
    @call
    async def put(self, key: str, value: str) -> None:
        self.rows[key] = value

    @call
    async def get(self, key: str) -> str | None:
        return self.rows.get(key)


async def serve(address: str, *seeds: str) -> None:
    async with Node(address) as node:
        node.shards(Table, "table")
        await node.ring.join("table", seeds)
        print(node.id.name, "has joined", flush=True)
        await node.run_until_signal()


async def use(command: str, *members: str) -> None:
    async with connect(members) as client:
        table = client.shards(Table, "table")
        for key in ("ada", "bob", "cy", "dee", "eve", "flo"):
            if command == "write":
                await table.call(Table.put, key, key.upper())
            print(f"{key}: {await table.call(Table.get, key)}, on {', '.join(await table.holders(key))}")


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[2:]) if sys.argv[1] == "serve" else use(*sys.argv[1:]))
