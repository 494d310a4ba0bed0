"""Narrow simulated links, and bulk traffic that fills them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from clusterkit import ClusterError, GenServer, Mailbox, call, cast
from clusterkit.testing import Conditions


def narrow(mbit, latency=0.005):
    """A connection carries one window for each latency."""
    return Conditions(latency, jitter=0, fragmentation=0, window=int(mbit * 125_000 * latency))


class Files(GenServer):
    mailbox = Mailbox(overflow="block")

    @call
    async def read(self, size: int) -> bytes:
        return bytes(size)

    @call
    async def write(self, data: bytes) -> None: ...

    @cast
    async def add(self, data: bytes) -> None: ...

    @call
    async def parts(self) -> AsyncIterator[bytes]:
        for _ in range(1_000):
            yield bytes(50_000)


async def serve_files(node):
    await node.start(Files(), name="files")


async def downloads(files):
    await files.call(Files.read, 200_000)


async def uploads(files):
    await files.call(Files.write, bytes(200_000))


async def casts(files):
    await files.cast(Files.add, bytes(50_000))


async def stream(files):
    async with files.stream(Files.parts) as parts:
        async for _ in parts:
            pass


def draw_load(chance):
    """Return the steps of concurrent loops, which queue up to about a megabyte."""
    count = chance.randint(2, 6)
    return chance.choice([[downloads] * count, [uploads] * count, [casts], [stream], [downloads, uploads, casts]])


@asynccontextmanager
async def bulk(node, peers, steps):
    """Repeat each step in a task of its own, against the files of each peer."""

    async def repeat(step, peer):
        while True:
            with suppress(ClusterError):
                await step(node.ref(Files, "files", on=peer))
            await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as group:
        loops = [group.create_task(repeat(step, peer)) for peer in peers for step in steps]
        yield
        for loop in loops:
            loop.cancel()
