"""The rows that send messages to other processes, through clusterkit.

This process has a member, a client and a blocking client, and both clients use the first of the peers. In the rows of
the interface "child", the peers are children of the member.
"""

import asyncio
import subprocess
import sys
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from benchmarks import servers
from benchmarks.floors.interfaces import open_clients
from benchmarks.floors.peers import PEERS, RING, echo_class, keyed_class, set_up
from benchmarks.floors.rows import Row
from benchmarks.floors.timing import Operation, TakeTurn, returns, turns_of
from benchmarks.floors.values import VALUES, Inbox, is_same, type_of, value_of
from clusterkit import Node, Replies


class Scene:
    """Has a method for each feature, which prepares one row."""

    def __init__(self, row: Row, node: Node, user: Any, peers: list[str]) -> None:
        """``user`` is the node or client whose interface is timed."""
        self.row, self.node, self.user, self.peers = row, node, user, peers
        self.name, self.value, self.actor = row.value, value_of(row.value), echo_class(row.value)
        self.ref = user.ref(self.actor, self.name, on=peers[0])
        self.operation = partial(Operation, is_blocking=row.interface == "blocking")

    def one_way(self, once: Any, receivers: list[str]) -> Operation:
        """Return an operation whose messages go to the inboxes of some peers."""
        refs = [self.node.ref(self.actor, self.name, on=peer) for peer in receivers]

        def ask(method: Any, count: int) -> Awaitable[list[Any]]:
            return asyncio.gather(*(ref.call(method, count) for ref in refs))

        async def check(_result: object, count: int) -> bool:
            return all(await ask(self.actor.holds, count))

        return self.operation(once, check, finish=partial(ask, self.actor.wait))

    async def call(self) -> Operation:
        """Call an actor that returns its argument."""
        return self.operation(partial(self.ref.call, self.actor.echo, self.value), returns(self.value))

    async def cast(self) -> Operation:
        """Cast to one actor."""
        return self.one_way(partial(self.ref.cast, self.actor.take, self.value), self.peers[:1])

    async def stream(self) -> Operation:
        """Read a streamed reply."""
        batch = VALUES[self.name].batch

        async def read() -> Inbox:
            inbox = Inbox()
            async with self.ref.stream(self.actor.items) as items:
                async for item in items:
                    inbox.take(item)
            return inbox

        def read_blocking() -> Inbox:
            inbox = Inbox()
            with self.ref.stream(self.actor.items) as items:
                for item in items:
                    inbox.take(item)
            return inbox

        async def check(inbox: Inbox, _count: int) -> bool:
            return inbox.holds(self.name, batch)

        return self.operation(read_blocking if self.row.interface == "blocking" else read, check, items=batch)

    async def multicall(self) -> Operation:
        """Call all peers."""

        async def call_all() -> Replies[Any]:
            replies = await self.node.multicall(self.peers, self.name, self.actor.echo, self.value)
            assert not replies.failed, replies.failed
            return replies

        async def check(replies: Replies[Any], _count: int) -> bool:
            return is_same([*replies.ok.values()], [self.value] * PEERS)

        return self.operation(call_all, check)

    async def abcast(self) -> Operation:
        """Cast to all peers."""
        return self.one_way(partial(self.node.abcast, self.peers, self.name, self.actor.take, self.value), self.peers)

    async def pool(self) -> Operation:
        """Call any peer."""
        pool = self.node.services.pool(self.actor, self.name)
        return self.operation(partial(pool.call, self.actor.echo, self.value), returns(self.value))

    async def keyed_call(self) -> Operation:
        """Call an actor by key that saves nothing."""
        options = {"hold": False} if self.user is self.node else {}
        actors = self.user.actors(keyed_class(self.name), name=self.name, **options)
        return self.operation(lambda: actors["key"].echo(self.value), returns(self.value))

    async def publish(self) -> Operation:
        """Publish to one subscriber."""
        name = f"{self.row.interface}-{self.name}"
        await self.node.ref(self.actor, self.name, on=self.peers[0]).call(self.actor.subscribe, name)
        topic = self.user.topic(name, type=type_of(self.name))
        return self.one_way(partial(topic.publish, self.value), self.peers[:1])


async def start_member(stack: AsyncExitStack, number: int, seed: str, names: list[str]) -> str:
    """Start a peer, and return its address."""
    command = sys.executable, "-m", "benchmarks.floors.peers", str(number), seed, *names
    member = await stack.enter_async_context(servers.process(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    return await servers.read_line(member)


async def start(stack: AsyncExitStack, rows: Sequence[Row]) -> TakeTurn:
    """Start the processes of one scene."""
    names = list(dict.fromkeys(row.value for row in rows))
    node = await stack.enter_async_context(Node("caller@127.0.0.1:0", cookie=servers.COOKIE))
    await node.ring.join(RING, [])
    users: dict[str, Any] = {"member": node, "child": node}
    if rows[0].interface == "child":
        peers = [child.name for child in (await node.start_processes(partial(set_up, names=names), PEERS)).nodes]
    else:
        addresses = [await start_member(stack, number, node.id.address, names) for number in range(PEERS)]
        stack.push_async_callback(node.aclose, drain=False)  # before its peers are killed
        peers = [f"peer{number}" for number in range(PEERS)]
        users |= await open_clients(stack, addresses[0])
    await node.ring.converged()
    return turns_of(lambda row: getattr(Scene(row, node, users[row.interface], peers), row.feature)())
