"""The floors of `benchmarks.floors.messages`. Each message crosses one `BareLink`, whatever the interface."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

from benchmarks.floors.bare_link import CHECK, CONFIRMED_CAST, ECHO, PING, STREAM, BareLink, Packed, open_link, pack
from benchmarks.floors.peers import PEERS
from benchmarks.floors.rows import CLIENTS, Row
from benchmarks.floors.timing import Operation, TakeTurn, returns, turns_of
from benchmarks.floors.values import VALUES, is_same, value_of


class Scene:
    """Has a method for each feature, which prepares the floor of one row."""

    def __init__(self, row: Row, links: list[BareLink]) -> None:
        self.row, self.links, self.link = row, links, links[0]
        self.value, self.is_plain = value_of(row.value), VALUES[row.value].is_plain

    def packed(self) -> Packed:
        """Pack the value anew."""
        return pack(self.value, self.is_plain)

    def one_way(self, once: Callable[[], Awaitable[object]], links: list[BareLink]) -> Operation:
        """Return an operation whose messages go to the inboxes at the other end of some links."""

        async def check(_result: object, count: int) -> bool:
            return all([await link.call(CHECK, pack([self.row.value, count])) for link in links])

        return Operation(once, check, finish=lambda _: asyncio.gather(*(link.call(PING) for link in links)))

    async def call(self) -> Operation:
        """Send the value there and back."""
        return Operation(lambda: self.link.call(ECHO, self.packed()), returns(self.value))

    pool = keyed_call = call

    async def cast(self) -> Operation:
        """Send the value. A client waits until its member has taken it."""
        if self.row.interface in CLIENTS:
            return await self.publish()
        return self.one_way(lambda: self.link.cast(self.packed()), [self.link])

    async def publish(self) -> Operation:
        """Send the value, and wait for an acknowledgement."""
        return self.one_way(lambda: self.link.call(CONFIRMED_CAST, self.packed()), [self.link])

    async def stream(self) -> Operation:
        """Ask for a batch of values."""
        name, batch = self.row.value, VALUES[self.row.value].batch

        async def check(_result: object, count: int) -> bool:
            return self.link.inbox.holds(name, count * batch)

        return Operation(lambda: self.link.call(STREAM, pack(name)), check, items=batch)

    async def multicall(self) -> Operation:
        """Pack the value once, and send it to all peers and back."""

        async def call_all() -> list[Any]:
            packed = self.packed()
            return await asyncio.gather(*(link.call(ECHO, packed) for link in self.links))

        async def check(replies: list[Any], _count: int) -> bool:
            return all(is_same(reply, self.value) for reply in replies)

        return Operation(call_all, check)

    async def abcast(self) -> Operation:
        """Pack the value once, and send it to all peers."""

        async def cast_to_all() -> None:
            packed = self.packed()
            for link in self.links:
                await link.cast(packed)

        return self.one_way(cast_to_all, self.links)


async def start(stack: AsyncExitStack, _rows: Sequence[Row]) -> TakeTurn:
    links = [await open_link(stack) for _ in range(PEERS)]
    return turns_of(lambda row: getattr(Scene(row, links), row.feature)())
