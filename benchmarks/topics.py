"""Topics compared with Redis pub/sub and NATS: ``python -m benchmarks.topics``.

One process publishes messages of 64 bytes, and each of the others has one subscriber. A rate counts deliveries, from the
first publish to the last arrival. With acknowledgements, 64 callers each wait for their message: clusterkit's `publish`
returns when all subscribers have it, Redis answers when its server has sent it, and NATS is flushed. Without them, one caller
uses `publish_nowait`, a Redis pipeline, and NATS without a flush. For the delay, 300 messages are published per second.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any, NamedTuple

from benchmarks import report, servers
from benchmarks.side_by_side import rate, take_turns
from clusterkit import Config, Lagged, Node

SYSTEMS = ("Redis", "clusterkit", "NATS")  # in the order of their turns
TOPIC = "benchmark"
MESSAGE, END = b"m" * 64, b"end of a turn"
CALLERS = 64
MESSAGES = {4: 1_000, 16: 500}  # in one turn, by the number of subscribers
PACED, PACE = 15, 300  # messages in one turn for the delay, and per second
CONFIG = Config(watchdog=None)


async def subscribe(system: str, port: str, name: str) -> None:
    """Note when each message arrives, and print those times at the end of each turn."""
    arrivals: list[float] = []

    def note(data: bytes) -> None:
        if data == END:
            print(json.dumps(arrivals), flush=True)
            arrivals.clear()
        else:
            arrivals.append(time.monotonic())

    if system == "clusterkit":
        async with Node(f"{name}@127.0.0.1:0", cookie=servers.COOKIE, config=CONFIG) as node:
            await node.ring.join("benchmark", [f"127.0.0.1:{port}"])
            async with node.topic(TOPIC).subscribe(limit=1_000_000) as messages:
                print("ready", flush=True)
                async for each in messages:
                    if isinstance(each, Lagged):
                        sys.exit(f"{each.missed} messages are missing")
                    note(each.value)
    elif system == "Redis":
        async with servers.library("redis.asyncio").Redis(host="127.0.0.1", port=int(port)).pubsub() as channel:
            await channel.subscribe(TOPIC)
            await channel.get_message(timeout=servers.START_TIMEOUT)
            print("ready", flush=True)
            async for each in channel.listen():
                note(each["data"])
    else:

        async def on_message(message: Any) -> None:  # nats-py's callbacks are much faster than its iterator
            note(message.data)

        client = await servers.library("nats").connect(f"nats://127.0.0.1:{port}")
        await client.subscribe(TOPIC, cb=on_message, pending_msgs_limit=-1, pending_bytes_limit=-1)
        await client.flush()
        print("ready", flush=True)
        await asyncio.Event().wait()


class Publisher(NamedTuple):
    """Where subscribers connect, how to publish one acknowledged message, and how to publish many without waiting."""

    port: int
    publish: Callable[[bytes], Awaitable[object]]
    publish_many: Callable[[list[bytes]], Awaitable[object]]


@asynccontextmanager
async def on_clusterkit() -> AsyncIterator[Publisher]:
    async with Node("publisher@127.0.0.1:0", cookie=servers.COOKIE, config=CONFIG) as node:
        await node.ring.join("benchmark")
        topic = node.topic(TOPIC)

        async def publish_many(messages: list[bytes]) -> None:
            for message in messages:
                topic.publish_nowait(message)

        yield Publisher(node.id.port, topic.publish, publish_many)


@asynccontextmanager
async def on_redis() -> AsyncIterator[Publisher]:
    connect = servers.library("redis.asyncio").Redis
    async with servers.redis() as server, connect(host="127.0.0.1", port=server.port) as client:

        async def publish_many(messages: list[bytes]) -> None:
            pipeline = client.pipeline(transaction=False)
            for message in messages:
                pipeline.publish(TOPIC, message)
            await pipeline.execute()

        yield Publisher(server.port, partial(client.publish, TOPIC), publish_many)


@asynccontextmanager
async def on_nats() -> AsyncIterator[Publisher]:
    connect = servers.library("nats").connect
    async with servers.nats() as server, await connect(f"nats://127.0.0.1:{server.port}") as client:

        async def publish(message: bytes) -> None:
            await client.publish(TOPIC, message)
            await client.flush()

        async def publish_many(messages: list[bytes]) -> None:
            for message in messages:
                await client.publish(TOPIC, message)

        yield Publisher(server.port, publish, publish_many)


@dataclass
class Contestant:
    """One system with its subscribers."""

    publisher: Publisher
    subscribers: list[asyncio.subprocess.Process]

    async def last_arrivals(self, messages: int) -> list[float]:
        """End a turn, and return when each message reached its last subscriber."""
        await self.publisher.publish(END)
        async with asyncio.timeout(servers.START_TIMEOUT):
            arrivals = [json.loads(await servers.read_line(each)) for each in self.subscribers]
        assert {len(each) for each in arrivals} == {messages}, "messages were lost"
        return [max(times) for times in zip(*arrivals, strict=True)]

    async def deliveries(self, *, acknowledged: bool) -> float:
        """Return the deliveries per second."""
        messages, start = [MESSAGE] * MESSAGES[len(self.subscribers)], time.monotonic()
        if acknowledged:
            await rate(self.publisher.publish, messages, servers.START_TIMEOUT, callers=CALLERS)
        else:
            await self.publisher.publish_many(messages)
        return len(messages) * len(self.subscribers) / ((await self.last_arrivals(len(messages)))[-1] - start)

    async def delay(self) -> float:
        """Return the median of the milliseconds until all subscribers have a message."""
        sent = []
        for _ in range(PACED):
            sent.append(time.monotonic())
            await self.publisher.publish_many([MESSAGE])
            await asyncio.sleep(1 / PACE)
        return median(there - here for here, there in zip(sent, await self.last_arrivals(PACED), strict=True)) * 1e3


async def compare(subscribers: int, rounds: int) -> list[list[str]]:
    """Return the rows for one number of subscribers."""
    async with AsyncExitStack() as stack:
        systems = {}
        for system, start in zip(SYSTEMS, (on_redis, on_clusterkit, on_nats), strict=True):
            publisher = await stack.enter_async_context(start())
            command = sys.executable, "-m", "benchmarks.topics", "--subscribe", system, str(publisher.port)
            processes = [
                await stack.enter_async_context(servers.process(*command, f"s{at}", stdout=asyncio.subprocess.PIPE))
                for at in range(subscribers)
            ]
            for process in processes:
                await servers.read_line(process)
            systems[system] = Contestant(publisher, processes)
        ways: dict[str, Callable[[Contestant], Awaitable[float]]] = {
            "deliveries per second, acknowledged": partial(Contestant.deliveries, acknowledged=True),
            "deliveries per second, not acknowledged": partial(Contestant.deliveries, acknowledged=False),
            "time until all have a message": Contestant.delay,
        }
        contestants = {(way, system): partial(ways[way], systems[system]) for way in ways for system in SYSTEMS}
        turns = await take_turns(contestants, rounds)
    rows = []
    for way in ways:
        is_time = way.startswith("time")
        cells = partial(turns.cells, (way, "clusterkit"), unit="ms" if is_time else "", is_time=is_time)
        rows.append([f"{subscribers} subscribers: {way}", *cells((way, "Redis")), *cells((way, "NATS"))[1:]])
    return rows


def main() -> None:
    parser = report.parser(__doc__, rounds=25)
    parser.add_argument("--subscribe", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.subscribe:
        asyncio.run(subscribe(*options.subscribe))
        return
    rivals = servers.require("redis-server", "redis", "hiredis", "nats-server", "nats-py")
    rows = [row for subscribers in MESSAGES for row in asyncio.run(compare(subscribers, options.rounds))]
    table = report.markdown(["", "clusterkit", "Redis", "ratio to Redis", "NATS", "ratio to NATS"], rows)
    report.publish("topics", table, options, rivals)


if __name__ == "__main__":
    main()
