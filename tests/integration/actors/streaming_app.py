"""A member for the tests of references and streams on real processes. The release 0.4.0 can import it too."""

import asyncio
from decimal import Decimal

from clusterkit import GenServer, Node, call
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE


class Former(GenServer):
    """The class before its method became a stream."""

    runs = 0

    @call
    async def count(self, start: Decimal) -> list[Decimal]:
        self.runs += 1
        return [start]

    @call
    async def keep(self, value) -> int:
        return self.runs


async def former_member(seed: str) -> None:
    async with Node("old@127.0.0.1:0", cookie=COOKIE) as node:
        await node.start(Former(), name="counter")
        await node.ring.join("mixed", [seed])
        report(address=node.id.address)
        await asyncio.Event().wait()
