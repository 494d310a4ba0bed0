"""A process with several members of `benchmarks.scale`. It reads commands from stdin and answers each with a line of JSON."""

import asyncio
import json
import resource
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

from benchmarks.servers import COOKIE
from clusterkit import ClusterError, GenServer, MemberDown, Node, NodeId, call, job
from clusterkit.services.store.routing.status import StoreStatus

POLL = 0.1  # seconds
LISTING_POLL = 0.25  # seconds; each look at all members takes CPU time from a ring that is starting


class Tally(GenServer):
    """An actor by key whose state changes with each call."""

    count: int

    @call
    async def add(self) -> int:
        """Count one call."""
        self.count += 1
        return self.count


@job(name="double")
async def double(number: int) -> int:
    """Return twice the number."""
    return 2 * number


async def insist(operation: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat an operation until it succeeds."""
    while True:
        with suppress(ClusterError):
            return await operation()
        await asyncio.sleep(POLL)


class Member:
    """A node with default settings that uses a store, actors by key, a topic and jobs, as a service would."""

    def __init__(self, name: str) -> None:
        self.node = Node(f"{name}@127.0.0.1:0", cookie=COOKIE)
        self.stack = AsyncExitStack()

    async def serve(self, seeds: list[str]) -> None:
        """Join, and use each feature once, without waiting for the other members."""
        node, name = self.node, self.node.id.name
        await node.ring.join("scale", seeds, timeout=300)
        tallies = node.actors(Tally)
        node.jobs.work(double)
        topic = node.topic(f"room:{int(name[1:]) % 16}")
        await self.stack.enter_async_context(topic.subscribe())
        await insist(partial(node.store("scale").put, name, 1))
        await insist(tallies[name].add)
        await insist(partial(topic.publish, name))
        handle = await insist(partial(node.jobs.enqueue, double, 1, id=f"{name}/{node.id.incarnation}"))
        await insist(handle.result)


class Host:
    """The members of one process. Each public method is a command. Times are those of the machine's monotonic clock."""

    def __init__(self) -> None:
        self._members: dict[str, Member] = {}
        self._down: set[str] = set()
        self._last_down = 0.0

    @property
    def _nodes(self) -> list[Node]:
        return [member.node for member in self._members.values()]

    async def open(self, names: list[str]) -> dict[str, str]:
        """Open nodes without joining, and return their addresses."""
        for name in names:
            member = self._members[name] = Member(name)
            await member.stack.enter_async_context(member.node)
            member.node.ring.on(MemberDown, self._note_down)
        return {name: self._members[name].node.id.address for name in names}

    def _note_down(self, event: MemberDown) -> None:
        self._down.add(identity(event.member.node))
        self._last_down = time.monotonic()

    async def start(self, seeds: list[str], count: int) -> list[float]:
        """Start the opened nodes simultaneously. Return when each could reach ``count`` members, and when all were serving."""

        async def serve_all() -> float:
            await asyncio.gather(*(member.serve(seeds) for member in self._members.values() if not member.node.ring.id))
            return time.monotonic()

        return list(await asyncio.gather(self.until_alive(count), serve_all()))

    async def write_first(self, seeds: list[str], count: int, keys: int) -> tuple[float, float, int]:
        """Start the new nodes simultaneously, and let each node write some keys once it lists ``count`` members.

        No write is repeated. Return when the last node listed all, when the last write ended, and how many failed.
        """

        async def join_and_write(node: Node) -> tuple[float, int]:
            if not node.ring.id:
                await node.ring.join("scale", [seed for seed in seeds if seed != node.id.address], timeout=300)
            while len(node.ring.alive) < count:
                await asyncio.sleep(LISTING_POLL)
            listed = time.monotonic()
            writes = (node.store("first").put(f"{node.id.name}/{number}", number) for number in range(keys))
            results = await asyncio.gather(*writes, return_exceptions=True)
            return listed, sum(isinstance(result, Exception) for result in results)

        listed, failed = zip(*await asyncio.gather(*map(join_and_write, self._nodes)), strict=True)
        return max(listed), time.monotonic(), sum(failed)

    async def until_alive(self, count: int) -> float:
        """Wait until each node has a connection to all of ``count`` members, and return the time."""
        for node in self._nodes:
            while len(node.ring.alive) != count or sum(link.open for link in node.kernel.links) != count - 1:
                await asyncio.sleep(POLL)
        return time.monotonic()

    async def close(self, name: str) -> None:
        """Stop a member in the ordinary way."""
        await self._members.pop(name).stack.aclose()

    async def identity(self, name: str) -> str:
        """Return the name and incarnation of a member."""
        return identity(self._members[name].node.id)

    async def until_down(self, name: str) -> float:
        """Wait until every node considers a member down, and return the time of the last verdict."""
        while not all(member.is_out for node in self._nodes if (member := node.ring.member(name))):
            await asyncio.sleep(POLL)
        return self._last_down

    async def remove(self, name: str) -> None:
        """Remove a dead member from the ring."""
        await self._nodes[0].ring.remove(name)

    async def write(self, count: int) -> None:
        """Store keys with consecutive numbers."""
        store = self._nodes[0].store("scale")
        await asyncio.gather(*(insist(partial(store.put, f"key {n}", n)) for n in range(count)))

    async def lost(self, count: int) -> int:
        """Read the keys of `write`, and count those that lack their value."""
        store = self._nodes[0].store("scale")
        values = await asyncio.gather(*(insist(partial(store.get, f"key {n}")) for n in range(count)))
        return sum(value != n for n, value in enumerate(values))

    async def until_replicated(self) -> None:
        """Wait until every partition has all its replicas."""
        await self._until_status(lambda status: not (status.unavailable or status.under_replicated))

    async def until_spread(self) -> None:
        """Wait until every partition has its replicas on the members that should hold them."""
        await self._until_status(lambda status: not (status.unavailable or status.under_replicated or status.moving))

    async def _until_status(self, condition: Callable[[StoreStatus], bool]) -> None:
        while not condition(await insist(self._nodes[0].store("scale").status)):
            await asyncio.sleep(0.5)

    async def holdings(self) -> list[tuple[int, int]]:
        """Return for each member how many partitions it has a replica of, and how many it leads."""
        holdings = [node.store.holding() for node in self._nodes]
        return [(holding.partitions, holding.partitions_led) for holding in holdings if holding is not None]

    async def declared_down(self) -> list[str]:
        """Return the incarnations that any of these nodes has considered down."""
        return sorted(self._down)


def identity(node: NodeId) -> str:
    """Name one incarnation of a member."""
    return f"{node.name}/{node.incarnation}"


async def main() -> None:
    """Run commands until stdin is closed."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    host, reader = Host(), asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async for line in reader:
        command, *arguments = json.loads(line)
        print(json.dumps(await getattr(host, command)(*arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
