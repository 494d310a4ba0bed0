"""The rows that keep values, through clusterkit.

This process has a member with SQLite, which runs the actors, shards and jobs, and both of its clients. The rows of the
interface "child" run in a child of that member.
"""

import os
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from typing import Any

from benchmarks import servers
from benchmarks.floors.interfaces import open_clients
from benchmarks.floors.peers import RING
from benchmarks.floors.rows import Row
from benchmarks.floors.stored_classes import echo_job, log_class, shard_class
from benchmarks.floors.timing import Operation, TakeTurn, leaves, returns, turns_of
from benchmarks.floors.values import batch_of, type_of, value_of
from clusterkit import CacheGroup, GenServer, KeyPut, Node, Synced, call


class Scene:
    """Has a method for each feature, which prepares one row."""

    def __init__(self, row: Row, node: Node, user: Any) -> None:
        """``user`` is the node or client whose interface is timed. ``node`` prepares the data, and reads it back."""
        self.node, self.user = node, user
        self.name, self.value = row.value, value_of(row.value)
        self.key = str(row).replace("/", "-")
        self.is_blocking = row.interface == "blocking"
        self.operation = partial(Operation, is_blocking=self.is_blocking)
        self.store, self.own_store = (side.store(self.key, type=type_of(row.value)) for side in (user, node))
        self.not_holding: dict[str, Any] = {"hold": False} if row.interface == "child" else {}

    async def cache_hit(self) -> Operation:
        """Get a value that this node has loaded."""

        async def load(_key: str) -> Any:
            return self.value

        cache = CacheGroup(self.node, self.key, load, type=type_of(self.name))
        return self.operation(partial(cache.get, "key"), returns(self.value))

    async def keyed_append(self) -> Operation:
        """Append one entry to the list of an actor by key, which saves it."""
        log, own_log = (
            side.actors(log_class(self.name), name=self.name, **self.not_holding)[self.key]
            for side in (self.user, self.node)
        )
        append = partial(log.append, self.value[0])
        return self.operation(append, lambda _, count: own_log.has_grown_by(count), reset=own_log.reset)

    def table(self, side: Any) -> Any:
        """Return the proxy of the shards."""
        return side.shards(shard_class(self.name), f"shards-{self.name}", **self.not_holding).proxy

    async def shard_write(self) -> Operation:
        """Replace a row."""
        table, serials = self.table(self.user), count()
        check = leaves(self.value, partial(self.table(self.node).read, self.key))
        return self.operation(lambda: table.write(self.key, next(serials), self.value), check)

    async def shard_read(self) -> Operation:
        """Read a row."""
        await self.table(self.node).write(self.key, 0, self.value)
        return self.operation(partial(self.table(self.user).read, self.key), returns(self.value))

    async def put(self) -> Operation:
        """Put one key."""
        check = leaves(self.value, partial(self.own_store.get, "key"))
        return self.operation(partial(self.store.put, "key", self.value), check)

    async def get(self) -> Operation:
        """Get one key."""
        await self.own_store.put("key", self.value)
        return self.operation(partial(self.store.get, "key"), returns(self.value))

    async def put_many(self) -> Operation:
        """Put a batch of keys."""
        batch = batch_of(self.name)
        check = leaves(batch, partial(self.own_store.get_many, batch))
        return self.operation(partial(self.store.put_many, batch), check, items=len(batch))

    async def get_many(self) -> Operation:
        """Get a batch of keys."""
        await self.own_store.put_many(batch := batch_of(self.name))
        return self.operation(partial(self.store.get_many, list(batch)), returns(batch), items=len(batch))

    async def delete_many(self) -> Operation:
        """Delete a batch of keys."""
        batch = batch_of(self.name)
        delete, fill = partial(self.store.delete_many, list(batch)), partial(self.own_store.put_many, batch)
        check = leaves({}, partial(self.own_store.get_many, batch))
        return self.operation(delete, check, reset=fill, is_repeatable=False, items=len(batch))

    async def watch(self) -> Operation:
        """Open a watch, and read the events of the keys that exist."""
        await self.own_store.put_many(batch := batch_of(self.name))

        def note(event: KeyPut[Any] | Synced, seen: dict[str, Any]) -> bool:
            if isinstance(event, KeyPut):
                seen[event.key] = event.value
            return isinstance(event, Synced)

        async def read() -> dict[str, Any]:
            seen: dict[str, Any] = {}
            async with self.store.watch() as events:
                async for event in events:
                    if note(event, seen):
                        break
            return seen

        def read_blocking() -> dict[str, Any]:
            seen: dict[str, Any] = {}
            with self.store.watch() as events:
                for event in events:
                    if note(event, seen):
                        break
            return seen

        return self.operation(read_blocking if self.is_blocking else read, returns(batch), items=len(batch))

    async def job(self) -> Operation:
        """Enqueue a job, and wait for its result."""
        enqueue = partial(self.user.jobs.enqueue, echo_job(self.name), self.value)

        async def run() -> Any:
            return await (await enqueue()).result()

        return self.operation((lambda: enqueue().result()) if self.is_blocking else run, returns(self.value))

    async def lock(self) -> Operation:
        """Take and release a free lock."""

        async def take() -> bool:
            async with self.user.lock(self.key) as lock:
                return bool(lock.token)

        def take_blocking() -> bool:
            with self.user.lock(self.key) as lock:
                return bool(lock.token)

        return self.operation(take_blocking if self.is_blocking else take, returns(True))


class Caller(GenServer):
    """Takes the turns in a child."""

    def __init__(self, node: Node, parent: int) -> None:
        self.turns = turns_of(lambda row: getattr(Scene(row, node, node), row.feature)(), parent)

    @call(timeout=600)
    async def take_turn(self, row: str, seconds: float) -> float:
        """Take one turn."""
        return await self.turns(Row.named(row), seconds)


async def set_up_child(node: Node, parent: int) -> None:
    await node.start(Caller(node, parent), name="caller")


def hold(node: Node, rows: Sequence[Row]) -> None:
    """Let the member run the actors, shards and jobs that the rows need."""
    for feature, name in {(row.feature, row.value) for row in rows}:
        if feature == "keyed_append":
            node.actors(log_class(name), name=name)
        elif feature in ("shard_write", "shard_read") and hasattr(node, "shards"):  # an older tree fails only these
            node.shards(shard_class(name), f"shards-{name}")
    if jobs := {echo_job(row.value) for row in rows if row.feature == "job"}:
        node.jobs.work(*jobs)


async def start(stack: AsyncExitStack, rows: Sequence[Row]) -> TakeTurn:
    """Start the processes of one scene."""
    database = f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/floors.db"
    node = await stack.enter_async_context(Node("member@127.0.0.1:0", cookie=servers.COOKIE, database=database))
    await node.ring.join(RING, [])
    hold(node, rows)
    if rows[0].interface == "child":
        [child] = (await node.start_processes(partial(set_up_child, parent=os.getpid()), 1)).nodes
        caller = node.ref(Caller, "caller", on=child)
        return lambda row, seconds: caller.call(Caller.take_turn, str(row), seconds)
    users = {"member": node, **await open_clients(stack, node.id.address)}
    return turns_of(lambda row: getattr(Scene(row, node, users[row.interface]), row.feature)())
