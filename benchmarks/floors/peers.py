"""The three nodes that answer the rows of `benchmarks.floors.messages`: members in other processes, or children."""

import asyncio
import sys
from collections.abc import AsyncIterator
from functools import cache
from typing import Any

from benchmarks import servers
from benchmarks.floors.timing import hide_from_collector
from benchmarks.floors.values import VALUES, Inbox, type_of, value_of
from clusterkit import GenServer, Mailbox, Node, Subscription, call, cast

PEERS = 3
RING = "floors"
TIMEOUT = 60.0  # seconds


@cache
def echo_class(name: str) -> Any:
    """Return the actor class whose handlers have the annotation of one value."""
    hint: Any = VALUES[name].hint

    class Echo(GenServer):
        mailbox = Mailbox(overflow="block")  # casts wait, as they do for the floor's socket

        def __init__(self) -> None:
            self._inbox = Inbox()

        @call(timeout=TIMEOUT)
        async def echo(self, value: hint) -> hint:
            return value

        @cast
        async def take(self, value: hint) -> None:
            self._inbox.take(value)

        @call(timeout=TIMEOUT)
        async def items(self) -> AsyncIterator[hint]:
            for _ in range(VALUES[name].batch):
                yield value_of(name)

        @call
        async def subscribe(self, topic: str) -> None:
            subscription = self.node.topic(topic, type=type_of(name)).subscribe()
            self.create_task(self.read(await subscription.__aenter__()))

        async def read(self, subscription: Subscription[Any]) -> None:
            async for value in subscription.values():
                self._inbox.take(value)

        @call(timeout=TIMEOUT)
        async def wait(self, count: int) -> None:
            await self._inbox.wait(count)

        @call(timeout=TIMEOUT)
        async def holds(self, count: int) -> bool:
            return self._inbox.holds(name, count)

    return Echo


@cache
def keyed_class(name: str) -> Any:
    """Return a class of actors by key that has no state."""
    hint: Any = VALUES[name].hint

    class KeyedEcho(GenServer):
        @call(timeout=TIMEOUT)
        async def echo(self, value: hint) -> hint:
            return value

    return KeyedEcho


async def set_up(node: Node, names: list[str], *, holds_keys: bool = True) -> None:
    """Start an actor for each value, and offer it to a pool. The actor and the pool have the value's name."""
    for name in names:
        await node.start(echo_class(name)(), name=name)
        await node.services.register(name, name)
        if holds_keys:
            node.actors(keyed_class(name), name=name)
    hide_from_collector()


async def serve(number: str, seed: str, *names: str) -> None:
    """Be a member. Only the first holds actors by key, so that a call of its client is not relayed."""
    async with Node(f"peer{number}@127.0.0.1:0", cookie=servers.COOKIE) as node:
        await node.ring.join(RING, [seed])
        await set_up(node, list(names), holds_keys=number == "0")
        print(node.id.address, flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
