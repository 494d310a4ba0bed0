"""A program that members of the previous release and of this one both run. It uses only what both have."""

import asyncio
from dataclasses import dataclass

from clusterkit import Config, FailJob, GenServer, Node, call, current_job, job, message
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE

PATIENT = Config(call_timeout=60)


@message
@dataclass(frozen=True)
class Line:
    item: str
    count: int


class Cart(GenServer):
    lines: list[Line]

    @call
    async def add(self, line: Line) -> list[Line]:
        self.lines.append(line)
        return self.lines


@job
async def double(number: int) -> int:
    return 2 * number


@job
async def order(number: int) -> list[int]:
    run = current_job()
    first = await run.step("first", double, number)
    await run.sleep("pause", 0.05)
    return [first, await run.call("child", double, first)]


class Shopper(GenServer):
    """Uses each feature through its own node, when a test asks it to."""

    async def init(self) -> None:
        self.news = (await self.node.topic("news").subscribe().__aenter__()).values()

    @call
    async def shop(self, keys: int) -> list[list[Line]]:
        line = Line(self.node.id.name, 1)
        async with self.node.lock("till"):
            await self.node.store("counts").increment("visits")
        await self.node.topic("news").publish(self.node.id.name)
        return [await self.node.actors(Cart)[f"cart {key}"].add(line) for key in range(keys)]

    @call
    async def hear(self, count: int) -> list[str]:
        return [await anext(self.news) for _ in range(count)]

    @call
    async def orders(self, count: int) -> list[list[int]]:
        handles = [await self.node.jobs.enqueue(order, number) for number in range(count)]
        return await asyncio.gather(*(handle.result() for handle in handles))

    @call
    async def refuse(self) -> None:
        raise FailJob("declined")


async def serve(node: Node, seeds: list[str]) -> None:
    await node.ring.join("shop", seeds)
    node.actors(Cart)
    node.jobs.work(double, order)
    await node.start(Shopper(), name="shopper")


async def member(settings: dict) -> None:
    seeds = settings.pop("seeds")
    async with Node(**settings, cookie=COOKIE, config=PATIENT) as node:
        await serve(node, seeds)
        report(address=node.id.address)
        await node.run_until_signal()
