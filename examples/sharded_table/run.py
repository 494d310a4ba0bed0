"""Moves 1,000 rows between four nodes with join, insert, remove and leave: `python -m examples.sharded_table.run`."""

import asyncio

from clusterkit import Node, connect
from examples.sharded_table.table import Shard, Table

COOKIE = "a secret of 16 bytes or more"
KEYS = [f"user:{number}" for number in range(1_000)]


async def show(change: str, node: Node, table: Table, shards: dict[str, Shard]) -> None:
    """Wait until each row is with its owner, and print how many each node has."""
    await node.ring.converged()
    while any(node.ring.find(key).name != name for name, shard in shards.items() for key in shard.rows):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    rows = [await table.get(key) for key in KEYS]
    counts = ", ".join(f"{name} has {len(shard.rows)}" for name, shard in shards.items())
    print(
        f"{change}: {counts}; {sum(row.values() == [key.upper()] for key, row in zip(KEYS, rows, strict=True))} are right"
    )


async def main() -> None:
    a, b, c, d = nodes = [Node(f"{name}@127.0.0.1:0", cookie=COOKIE) for name in "abcd"]
    async with a, b, c, d:
        shards = {node.id.name: Shard() for node in nodes}
        for node in nodes:
            await node.start(shards[node.id.name], name="shard")
        await a.ring.join("table")
        async with connect(a.id.address, cookie=COOKIE) as client:
            table = Table(client)
            for key in KEYS:
                await table.put(key, key.upper())
            await show("a starts", a, table, shards)

            await b.ring.join("table", [a.id.address])
            await c.ring.join("table", [a.id.address])
            await show("b and c join", a, table, shards)

            await d.ring.join("table")  # knows no other member
            await a.ring.insert(d.id)
            await show("d is inserted", a, table, shards)

            await b.ring.leave()
            await show("b leaves", a, table, shards)

            await a.ring.remove(c.id)
            await show("c is removed", a, table, shards)

            seen = await table.get("user:1")
            await table.put("user:1", "pears", replaces=seen)
            await table.put("user:1", "milk", replaces=seen)  # has not seen the pears
            print("two concurrent writes:", sorted((await table.get("user:1")).values()))


if __name__ == "__main__":
    asyncio.run(main())
