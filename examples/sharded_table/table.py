"""A table in the memory of several nodes. A `Shard` on each node holds the rows that the ring gives it.

A row has a value and a vector clock. A write replaces the values that its writer had seen. Two writes that did not
know of each other are both kept, so copies of a row can be merged at any time, and nothing is lost while rows move.
"""

import asyncio
from contextlib import suppress
from typing import Any

from clusterkit import (
    CallError,
    ClusterClient,
    ClusterError,
    DottedVersionVectorSet,
    EmptyRing,
    GenServer,
    MemberRemoved,
    Node,
    NodeId,
    Ref,
    VectorClock,
    call,
)

Row = DottedVersionVectorSet[Any]  # row.values() has the values, and row.join() is the vector clock
BATCH = 500  # rows in one message


class NotOwner(ClusterError):
    """The sender and the receiver disagree about a key's owner, because one has not heard of a change yet."""


def shard_on(node: Node | ClusterClient, owner: NodeId) -> Ref["Shard"]:
    return node.ref(Shard, "shard", on=owner)


class Shard(GenServer):
    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self.transfers = 0
        self.changed = asyncio.Event()

    async def init(self) -> None:
        self.node.ring.announce("shard", True)
        self.forget_callback = self.node.ring.before_leave(self.hand_over)  # also runs at SIGTERM
        self.create_task(self.watch_members())
        self.create_task(self.rebalance())

    async def terminate(self, reason: object) -> None:  # noqa: ARG002
        self.forget_callback()

    # -- requests

    @call
    async def put(self, key: str, value: Any, seen: VectorClock) -> None:
        self.check_owner(key)
        # A shard forgets its count in a row's clock when it sends the row away, so it then takes a new name.
        writer = f"{self.node.id.name}/{self.node.id.incarnation:x}/{self.transfers}"
        self.rows[key] = Row.new(value, seen).update(writer, self.rows.get(key))

    @call(concurrent=True)
    async def get(self, key: str) -> Row:
        self.check_owner(key)
        copies: list[Row] = []
        if key not in self.rows:  # it may still be with its previous owner
            holders = [member.node for member in self.node.ring.members if member.meta.get("shard")]
            copies += (await self.node.multicall(holders, "shard", Shard.peek, key)).ok.values()
        return self.rows.get(key, Row()).sync(*copies)

    @call
    async def peek(self, key: str) -> Row:
        return self.rows.get(key, Row())

    @call
    async def count(self) -> int:
        return len(self.rows)

    def check_owner(self, key: str) -> None:
        if self.node.ring.find(key, alive=True) != self.node.id:
            raise NotOwner(key)

    # -- moving rows

    @call
    async def take(self, rows: dict[str, Row]) -> None:
        for key in rows:
            self.check_owner(key)
        for key, row in rows.items():
            self.rows[key] = row.sync(self.rows.get(key, Row()))

    async def watch_members(self) -> None:
        """With alive=True, owners also change when a member goes down, returns, or becomes ready."""
        ring = self.node.ring
        peers: list[str] = []
        async for event in ring.events():
            if isinstance(event, MemberRemoved) and event.member.name == self.node.id.name and self.rows:
                ring.set_ready(False)  # removed while running: come back just to deliver the rows
                await ring.join("table", peers)
                await ring.leave()
                ring.set_ready(True)
            peers = [peer.address for peer in ring.nodes if peer != self.node.id] or peers
            self.changed.set()

    async def rebalance(self) -> None:
        while await self.changed.wait():
            self.changed.clear()
            await self.hand_over()

    async def hand_over(self) -> None:
        """Send all rows that have another owner. This runs outside the handlers, so the shard keeps answering."""
        while batches := self.misplaced():
            try:
                for owner, keys in batches:
                    await self.send(owner, keys)
            except ClusterError:
                await asyncio.sleep(0.1)  # and look again, since the owners may have changed

    def misplaced(self) -> list[tuple[NodeId, list[str]]]:
        owners = self.node.ring.snapshot(alive=True)
        moving: dict[NodeId, list[str]] = {}
        for key in self.rows if owners else ():
            moving.setdefault(owners.find(key), []).append(key)
        moving.pop(self.node.id, None)
        return [(owner, keys[at : at + BATCH]) for owner, keys in moving.items() for at in range(0, len(keys), BATCH)]

    async def send(self, owner: NodeId, keys: list[str]) -> None:
        rows = {key: self.rows[key] for key in keys if key in self.rows}
        await shard_on(self.node, owner).call(Shard.take, rows)
        for key, row in rows.items():
            if self.rows.get(key) is row:  # delete only the version that has arrived
                del self.rows[key]
        self.transfers += 1


class Table:
    """Reads and writes rows through a client from `connect`, which is no member and so owns no keys."""

    def __init__(self, client: ClusterClient) -> None:
        self.client = client

    async def get(self, key: str) -> Row:
        row: Row = await self.ask_owner(Shard.get, key)
        return row

    async def put(self, key: str, value: Any, replaces: Row | None = None) -> None:
        """Write a value. It replaces the values of a row that `get` has returned, and is added to any others."""
        await self.ask_owner(Shard.put, key, value, VectorClock() if replaces is None else replaces.join())

    async def ask_owner(self, method: Any, key: str, *args: Any) -> Any:
        async with asyncio.timeout(30):
            while True:
                try:
                    with suppress(NotOwner, EmptyRing):
                        owner = await self.client.ring.find(key, alive=True)
                        return await shard_on(self.client, owner).call(method, key, *args)
                except CallError as error:
                    if error.executed != "no":
                        raise
                await asyncio.sleep(0.01)
