"""Topics beside Redis pub/sub and NATS: deliveries a second, processor time, and how long a message takes to reach all.

    python -m benchmarks.topics                 # 4 and 16 subscribing processes, two minutes
    python -m benchmarks.topics --processes 4 --rounds 1

Needs the ``bench`` extra (redis, nats-py) and the programs redis-server and nats-server, as Debian packages them.

One process publishes, each of the others has one subscriber; all are Python on asyncio's own loop, on 127.0.0.1.
For the rate, 64 callers publish 64 bytes each, one message after the other: clusterkit's `publish` returns when all
subscribers have the message, Redis' when its server has handed it out; NATS has no answer and is flushed instead. The
rate counts deliveries, from the first publish to the last arrival. The processor time of a delivery is that of all
processes, the server included. For the delay, messages are published at a pace of 300 a second; counted is the time to
the last subscriber. The rounds of the contestants alternate, and figures are medians, because other work on the machine
changes the figures of all by a factor of three.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from benchmarks.servers import free_port, library, nats_options, nats_server, redis_options, redis_server
from benchmarks.side_by_side import machine
from clusterkit import Config, Lagged, Node

COOKIE = "the cookie of a benchmark"
TOPIC = "benchmark"
CALLERS = 64
SIZE = 64  # bytes of a message
START = 30.0  # seconds for a process to come up, or a round to end
PACE = 300  # messages a second, for the delay
Publish = Callable[[bytes], Awaitable[object]]


@dataclass
class Result:
    """One round of one contestant."""

    rate: float
    """Deliveries a second."""
    processor: float
    """Seconds of processor time for a delivery."""
    p50: float
    """Seconds from `publish` to the last subscriber, the median."""
    p99: float


def message(number: int) -> bytes:
    """Make a message that says its number; 0 ends a round."""
    return number.to_bytes(8, "big") + bytes(SIZE - 8)


# -- subscribers, each in a process of its own


async def subscribe(system: str, port: int, name: str) -> None:
    """Note when each message comes, and print that at the end of each round, with the processor time so far."""
    arrivals: list[float] = []

    def note(data: bytes) -> None:
        if int.from_bytes(data[:8], "big"):
            arrivals.append(time.monotonic())
        else:
            print(json.dumps([time.process_time(), arrivals]), flush=True)
            arrivals.clear()

    if system == "clusterkit":
        async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=Config(watchdog=None)) as node:
            await node.ring.join("benchmark", [f"127.0.0.1:{port}"])
            async with node.topic(TOPIC).subscribe(limit=1_000_000) as messages:
                print("ready", flush=True)
                async for each in messages:
                    if isinstance(each, Lagged):
                        sys.exit(f"{each.missed} messages are missing")
                    note(each.value)
    elif system == "redis":
        async with library("redis.asyncio").Redis(port=port).pubsub() as channel:
            await channel.subscribe(TOPIC)
            await channel.get_message(timeout=START)
            print("ready", flush=True)
            async for each in channel.listen():
                note(each["data"])
    else:
        client = await library("nats").connect(f"nats://127.0.0.1:{port}")
        subscription = await client.subscribe(TOPIC, pending_msgs_limit=-1, pending_bytes_limit=-1)
        await client.flush()
        print("ready", flush=True)
        async for each in subscription.messages:
            note(each.data)


# -- the publisher


@asynccontextmanager
async def publisher(system: str) -> AsyncIterator[tuple[int, Publish, int | None]]:
    """Start what the system needs; yield its port, how to publish, and the process of its server."""
    with tempfile.TemporaryDirectory() as folder:
        if system == "clusterkit":
            async with Node("publisher@127.0.0.1:0", cookie=COOKIE, config=Config(watchdog=None)) as node:
                await node.ring.join("benchmark")
                yield node.id.port, node.topic(TOPIC).publish, None
            return
        port = free_port()
        options = redis_options(port, folder) if system == "redis" else nats_options(port)
        program = redis_server() if system == "redis" else nats_server()
        server = await asyncio.create_subprocess_exec(
            program, *options, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            if system == "redis":
                async with library("redis.asyncio").Redis(port=port) as redis:
                    await until_up(redis.ping)
                    yield port, lambda data: redis.publish(TOPIC, data), server.pid
            else:
                nats = library("nats")
                client = await until_up(lambda: nats.connect(f"nats://127.0.0.1:{port}", allow_reconnect=False))

                async def publish(data: bytes) -> None:
                    await client.publish(TOPIC, data)
                    await client.flush()

                yield port, publish, server.pid
                await client.close()
        finally:
            server.terminate()
            await asyncio.wait_for(server.wait(), START)


async def until_up(connect: Callable[[], Awaitable[Any]]) -> Any:
    """Try until a server answers."""
    async with asyncio.timeout(START):
        while True:
            try:
                return await connect()
            except Exception:  # noqa: BLE001 - each client has errors of its own
                await asyncio.sleep(0.05)


@dataclass
class Contestant:
    """One system with its subscribers."""

    publish: Publish
    server: int | None
    readers: list[asyncio.subprocess.Process]
    used: float = 0.0
    """Seconds of processor time until the end of the last round."""

    async def arrivals(self) -> tuple[float, list[list[float]]]:
        """End a round; return its processor time, and when each message came to each subscriber."""
        await self.publish(message(0))
        async with asyncio.timeout(START):
            lines = [json.loads(await line(reader)) for reader in self.readers]
        used = time.process_time() + processor_time(self.server) + sum(each for each, _ in lines)
        before, self.used = self.used, used
        return used - before, [came for _, came in lines]

    async def round(self, messages: int) -> Result:
        """Measure the rate, then the delay."""
        numbers = iter(range(1, messages + 1))

        async def call() -> None:
            for number in numbers:
                await self.publish(message(number))

        await self.arrivals()
        began = time.monotonic()
        await asyncio.gather(*(call() for _ in range(CALLERS)))
        used, came = await self.arrivals()
        assert {len(each) for each in came} == {messages}
        deliveries = messages * len(came)
        rate = deliveries / (max(each[-1] for each in came) - began)
        sent = [await self.paced(number) for number in range(1, 2 * PACE + 1)]
        last = [max(times) for times in zip(*(await self.arrivals())[1], strict=True)]
        delays = [there - here for here, there in zip(sent, last, strict=True)]
        return Result(rate, used / deliveries, median(delays), quantiles(delays, n=100)[98])

    async def paced(self, number: int) -> float:
        """Publish at the pace, and return when."""
        at = time.monotonic()
        await self.publish(message(number))
        await asyncio.sleep(max(0.0, 1 / PACE - (time.monotonic() - at)))
        return at


def processor_time(process: int | None) -> float:
    """Return the processor time of another process in seconds."""
    if process is None:
        return 0.0
    return int(Path(f"/proc/{process}/schedstat").read_text().split()[0]) / 1e9


async def line(process: asyncio.subprocess.Process) -> bytes:
    """Read a line that a subscriber prints."""
    assert process.stdout is not None
    if not (text := await process.stdout.readline()):
        sys.exit("a subscriber has ended")
    return text


async def contestant(stack: AsyncExitStack, system: str, processes: int) -> Contestant:
    """Start a system and its subscribers."""
    port, publish, server = await stack.enter_async_context(publisher(system))
    command = [sys.executable, "-m", "benchmarks.topics", "--subscribe", system, str(port)]
    readers = []
    for number in range(processes):
        reader = await asyncio.create_subprocess_exec(
            *command, f"reader-{number}", stdout=subprocess.PIPE, limit=1 << 26, cwd=Path(__file__).parents[1]
        )
        stack.callback(reader.kill)
        readers.append(reader)
    async with asyncio.timeout(START):
        for reader in readers:
            assert await line(reader) == b"ready\n"
    return Contestant(publish, server, readers)


async def compare(processes: int, rounds: int, messages: int) -> None:
    """Print a table for one number of subscribing processes."""
    async with AsyncExitStack() as stack:
        systems = {system: await contestant(stack, system, processes) for system in ("clusterkit", "redis", "nats")}
        for each in systems.values():
            await each.round(messages // 10)
        results: dict[str, list[Result]] = {system: [] for system in systems}
        for _ in range(rounds):
            for system, each in systems.items():
                results[system].append(await each.round(messages))
    print(f"\n{processes} subscribing processes: deliveries/s, processor time a delivery, time to the last subscriber")
    for system, found in results.items():
        ours = median(mine.rate / theirs.rate for mine, theirs in zip(results["clusterkit"], found, strict=True))
        print(
            f"  {system:10} {median(each.rate for each in found):8,.0f}/s"
            f" {1e6 * median(each.processor for each in found):6.1f} us"
            f"   p50 {1e3 * median(each.p50 for each in found):6.2f} ms"
            f"   p99 {1e3 * median(each.p99 for each in found):6.2f} ms"
            f"   clusterkit has {ours:.2f} times its rate"
        )


async def lone(messages: int = 20_000) -> float:
    """Seconds of processor time to publish to a topic without a subscriber elsewhere: the median of nine rounds."""
    async with Node("publisher@127.0.0.1:0", cookie=COOKIE, config=Config(watchdog=None)) as node:
        publish = node.topic(TOPIC).publish_nowait
        data = message(1)
        rounds = []
        for _ in range(9):
            began = time.process_time()
            for _ in range(messages):
                publish(data)
            rounds.append((time.process_time() - began) / messages)
            await asyncio.sleep(0.01)
        return median(rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--processes", type=int, nargs="+", default=[4, 16])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--messages", type=int, default=5_000)
    parser.add_argument("--subscribe", nargs=3, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.subscribe:
        system, port, name = given.subscribe
        asyncio.run(subscribe(system, int(port), name))
        return
    print(machine())
    for processes in given.processes:
        asyncio.run(compare(processes, given.rounds, given.messages))
    print(f"\nwithout a subscriber elsewhere: {1e6 * asyncio.run(lone()):.1f} us a message")


if __name__ == "__main__":
    main()
