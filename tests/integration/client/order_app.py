"""The programs for the order of messages in test_failover.py. They also run on the previous release."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count
from pathlib import Path

import clusterkit.sync
from clusterkit import CallError, GenServer, Lagged, Node, call, cast, connect
from clusterkit.testing.child import report

LARGE = 1_000_000  # bytes; almost the most that a client can send


class Log(GenServer):
    def __init__(self):
        self.numbers = defaultdict(list)

    @cast
    async def note(self, sender: str, number: int, _padding: bytes = b"") -> None:
        self.numbers[sender].append(number)

    @call
    async def read(self) -> dict[str, list[int]]:
        return dict(self.numbers)

    @call
    async def ticks(self) -> AsyncIterator[int]:
        for number in count():
            yield number
            await asyncio.sleep(0.1)


async def collect(messages, numbers):
    async for message in messages:
        if not isinstance(message, Lagged):
            numbers[message.value[0]].append(message.value[1])


async def member(settings):
    async with Node(f"{settings['name']}@{settings['host']}:7022", **settings["storage"]) as node:
        await node.start(log := Log(), name="log")
        await node.ring.join("shop", seeds=settings["seeds"])
        while len(node.ring.alive) < len(settings["seeds"]):
            await asyncio.sleep(0.05)
        async with node.topic("numbers").subscribe(limit=100_000) as messages:
            report(source=clusterkit.__file__)
            await collect(messages, log.numbers)


async def stream(log, ticks):
    with suppress(CallError):
        async with log.with_(timeout=60).stream(Log.ticks) as items:
            async for tick in items:
                ticks.append(tick)


async def sender(settings):
    """Send to c in every way, until both clients have left a. Report what has returned, and later what has arrived."""
    address, returned, heard, ticks = f"{settings['hosts'][0]}:7022", defaultdict(list), defaultdict(list), []
    async with connect(address) as client, client.topic("numbers").subscribe(limit=100_000) as messages:
        blocking = clusterkit.sync.connect(address)
        log, topic = client.ref(Log, "log", on="c"), client.topic("numbers")

        async def publish_nowait(*value):
            topic.publish_nowait(value)

        ways = {
            "casts": lambda way, number: log.proxy.note(way, number, bytes(0 if number % 20 else LARGE)),
            "blocking casts": lambda *value: asyncio.to_thread(blocking.ref(Log, "log", on="c").proxy.note, *value),
            "publish": lambda *value: topic.publish(value, timeout=0.2),
            "publish_nowait": publish_nowait,
        }

        async def send(way):
            later = 0  # messages after the move
            for number in count():
                with suppress(CallError):
                    await ways[way](way, number)
                    returned[way].append(number)
                    later += client.member.name != "a" and await asyncio.to_thread(blocking.run, member_of) != "a"
                if later == 5:
                    return
                await asyncio.sleep(0.2)

        await client.store("s").with_(retry=20).put("key", 1)
        listening = asyncio.create_task(collect(messages, heard))
        streaming = asyncio.create_task(stream(log, ticks))
        sending = asyncio.gather(*map(send, ways))
        while len(ticks) < 10:
            await asyncio.sleep(0.05)
        report(ready=True)
        await sending
        await streaming  # it ends with an error, and must not hang
        report(returned=returned)

        while not Path(settings["signal"]).exists():
            await asyncio.sleep(0.05)
        async with asyncio.timeout(60):
            while is_missing(returned, await log.proxy.read()):
                await asyncio.sleep(0.2)
        await asyncio.sleep(3)  # for any message that would arrive a second time
        report(arrived=await log.proxy.read(), heard=heard, ticks=ticks)
        listening.cancel()
        await asyncio.to_thread(blocking.close)


def is_missing(returned, arrived):
    return any(set(numbers) - set(arrived.get(way, ())) for way, numbers in returned.items())


async def member_of(client):
    return client.member.name
