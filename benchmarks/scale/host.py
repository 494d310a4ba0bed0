"""A process with several members of `benchmarks.scale`. It reads commands from stdin and answers each with a line of JSON."""

import asyncio
import json
import resource
import sys
from contextlib import suppress
from functools import partial

from benchmarks.servers import COOKIE
from clusterkit import ClusterError, GenServer, MemberDown, Node, call


class Tally(GenServer):
    """An actor by key whose state changes with each call."""

    count: int

    @call
    async def add(self) -> int:
        """Count one call."""
        self.count += 1
        return self.count


class Host:
    """The members of one process, with default settings. Each public method is a command."""

    def __init__(self) -> None:
        self._nodes: list[Node] = []
        self._down: set[str] = set()

    async def open(self, names: list[str]) -> dict[str, str]:
        """Open nodes without joining, and return their addresses."""
        for name in names:
            node = Node(f"{name}@127.0.0.1:0", cookie=COOKIE)
            await node.open()
            node.ring.on(MemberDown, lambda event: self._down.add(event.member.name))
            self._nodes.append(node)
        return {node.id.name: node.id.address for node in self._nodes}

    async def join(self, seeds: list[str]) -> None:
        """Join with all nodes simultaneously."""
        await asyncio.gather(*(node.ring.join("scale", seeds, timeout=300) for node in self._nodes))

    async def until_alive(self, count: int) -> None:
        """Wait until each node can reach this many members."""
        while any(len(node.ring.alive) != count for node in self._nodes):
            await asyncio.sleep(0.1)

    async def serve(self) -> None:
        """Use a store, an actor by key and a topic on each node."""
        await asyncio.gather(*map(serve, self._nodes))

    async def declared_down(self) -> list[str]:
        """Return the members that any of these nodes has considered down."""
        return sorted(self._down)


async def serve(node: Node) -> None:
    """Repeat each operation until it succeeds."""
    name = node.id.name
    for operation in (
        partial(node.store("scale").put, name, 1),
        node.actors(Tally)[name].add,
        partial(node.topic("scale").publish, name),
    ):
        while True:
            with suppress(ClusterError):
                await operation()
                break
            await asyncio.sleep(0.1)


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
