"""The program on the members in the tests of the dashboard."""

import asyncio

from clusterkit import GenServer, call, cast, job


class Cart(GenServer):
    items: list[str]

    @call
    async def add(self, item: str) -> str:
        self.items.append(item)
        return self.node.id.name

    @call
    async def fail(self) -> None:
        raise ValueError("no")

    @cast
    async def hang(self) -> None:
        await asyncio.sleep(8)


async def main(node):
    @job(name="charge", retries=0)
    async def charge(text: str) -> str:
        """Fail at the first attempt."""
        if await node.store("attempts").increment("charge") == 1:
            raise ValueError(text)
        return "paid"

    node.actors(Cart)
    node.jobs.work(charge)
