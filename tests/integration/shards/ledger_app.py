"""A table whose writes are not idempotent, so that a doubled write can be seen, and the programs that run it."""

import asyncio
import os
from pathlib import Path

from clusterkit import GenServer, Node, Shard, Shards, call
from tests.integration.node.children.child_app import hold_interpreter


class Ledger(Shard[list[str]]):
    @call
    async def append(self, key: str, entry: str) -> int:
        self.rows.setdefault(key, []).append(entry)
        return len(self.rows[key])

    @call
    async def entries(self, key: str) -> list[str]:
        return self.rows.get(key, [])

    @call
    async def pid(self, key: str) -> int:
        return os.getpid()

    @call
    async def starting_with(self, prefix: str) -> list[str]:
        return [key for key in self.rows if key.startswith(prefix)]

    @call
    async def append_to_all(self, entry: str) -> None:
        for entries in self.rows.values():
            entries.append(entry)

    @call
    async def remove(self, entry: str) -> None:
        for key, entries in self.rows.items():
            if entry in entries:
                entries.remove(entry)
            if not entries:
                del self.rows[key]


async def open_everywhere(nodes: list[Node]) -> list[Shards[Ledger]]:
    """Open the ledger on each node, and wait until they agree on the owners and each of them is one."""
    ledgers, names = [node.shards(Ledger, "ledger") for node in nodes], {node.id.name for node in nodes}
    async with asyncio.timeout(60):
        for ledger in ledgers:
            while {(await ledger.holders(str(number)))[0] for number in range(100)} != names:
                await asyncio.sleep(0.01)
    return ledgers


class Clerk(GenServer):
    """The actor of a child process."""

    @call
    async def append(self, key: str, entry: str) -> int:
        await self.node.shards(Ledger, "ledger").call(Ledger.append, key, entry)
        return os.getpid()

    @call(timeout=600)
    async def compute(self, began: str) -> None:
        Path(began).touch()
        hold_interpreter()


async def set_up_holder(node: Node) -> None:
    node.shards(Ledger, "ledger")
    await node.start(Clerk(), name="clerk")


async def set_up_caller(node: Node) -> None:
    node.shards(Ledger, "ledger", hold=False)
    await node.start(Clerk(), name="clerk")


async def serve(address: str, *seeds: str) -> None:
    async with Node(address) as node:
        node.shards(Ledger, "ledger")
        await node.ring.join("ledger", seeds)
        print(node.id.name, "has joined", flush=True)
        await node.run_until_signal()
