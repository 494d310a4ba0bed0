"""A program that members of the previous release and of this one both run. It uses only what both have."""

import asyncio
import time
from dataclasses import dataclass
from itertools import count

import clusterkit
from clusterkit import ClusterError, Config, FailJob, GenServer, Node, call, connect, current_job, job, message
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE

PATIENT = Config(call_timeout=60)
COUNTERS = ("ada", "bob", "eve", "joe", "kim", "lea")
PACE = 0.1  # seconds between two operations of one kind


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
    async def hear(self, number: int) -> list[str]:
        return [await anext(self.news) for _ in range(number)]

    @call
    async def orders(self, total: int) -> list[list[int]]:
        handles = [await self.node.jobs.enqueue(order, number) for number in range(total)]
        return await asyncio.gather(*(handle.result() for handle in handles))

    @call
    async def be_client(self, address: str) -> None:
        await use_many_keys(address)

    @call
    async def refuse(self) -> None:
        raise FailJob("declined")


async def use_many_keys(address: str) -> None:
    """Write and read more keys than one request of a client holds, among them some large values."""
    values = {f"key {number}": [number, bytes(400_000 * (number % 200 == 0))] for number in range(700)}
    async with connect(address, cookie=COOKIE, config=PATIENT) as client:
        store = client.store("many")
        assert list(await store.put_many(values)) == list(values)
        assert await store.get_many([*values, "missing"]) == values
        if hasattr(store, "delete_many"):
            await store.delete_many(values)
            assert await store.get_many(values) == {}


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


# -- a member under load


class Counter(GenServer):
    value: int

    @call
    async def add(self) -> int:
        self.value += 1
        return self.value


class Echo(GenServer):
    @call
    async def echo(self, line: Line) -> Line:
        return line


class Load:
    """Uses each feature again and again, and reports each operation that has been acknowledged."""

    def __init__(self, node: Node, life: str) -> None:
        self.node = node
        self.life = life  # unlike the node's name, it differs after a restart

    async def run_until_signal(self) -> None:
        steps = (self.call, self.write, self.add, self.enqueue, self.lock, self.publish, self.listen, self.check)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.repeat(step)) for step in steps]
            await self.node.run_until_signal()
            for task in tasks:
                task.cancel()

    async def repeat(self, step) -> None:
        for number in count():
            try:
                await step(number)
            except ClusterError as error:  # such as a call to a member that is stopping
                report(error=f"{step.__name__}: {error!r}")
            await asyncio.sleep(PACE)

    async def call(self, number: int) -> None:
        line = Line(self.life, number)
        for peer in list(self.node.ring.alive):
            assert await self.node.ref(Echo, "echo", on=peer.name).proxy.echo(line) == line
            report(called=peer.name)

    async def write(self, number: int) -> None:
        key = f"{self.life} {number}"
        await self.node.store("lines").put(key, number)
        report(written=key, value=number)

    async def add(self, number: int) -> None:
        key = COUNTERS[number % len(COUNTERS)]
        report(added=key, value=await self.node.actors(Counter)[key].add())

    async def enqueue(self, number: int) -> None:
        handle = await self.node.jobs.enqueue(order, number)
        report(enqueued=handle.id, value=number)
        await handle.result()
        report(finished=handle.id)

    async def lock(self, _number: int) -> None:
        async with self.node.lock("till") as lock:
            since = time.monotonic()  # all processes of a machine share this clock
            await asyncio.sleep(0.01)
            until = time.monotonic()
            lock.check()
            report(locked=lock.token, since=since, until=until)

    async def publish(self, number: int) -> None:
        await self.node.topic("ticks").publish([self.node.id.name, self.life, number])

    async def listen(self, _number: int) -> None:
        async with self.node.topic("ticks").subscribe() as ticks:
            async for name, life, number in ticks.values():
                report(heard=name, life=life, value=number)

    async def check(self, _number: int) -> None:
        if (await self.node.store.status()).can_stop:
            report(can_stop=True)
        await asyncio.sleep(5 * PACE)  # each status asks all members


async def busy_member(settings: dict) -> None:
    seeds, life, config = settings.pop("seeds"), settings.pop("life"), settings.pop("config")
    async with Node(**settings, cookie=COOKIE, config=Config(call_timeout=60, **config)) as node:
        await node.start(Echo(), name="echo")
        await node.ring.join("shop", seeds, timeout=60)
        node.actors(Counter)
        node.jobs.work(double, order)
        report(source=clusterkit.__file__)
        await Load(node, life).run_until_signal()
