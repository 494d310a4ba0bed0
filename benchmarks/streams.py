"""Streamed replies between two processes, compared with server streaming of ``grpc.aio``.

One process serves both, and this one reads. Each turn opens a stream and reads it for a while. Both send plain bytes,
so gRPC pays nothing for protobuf, and both use asyncio's own loop.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterable, AsyncIterator
from functools import partial
from typing import Any

from benchmarks import report, servers
from benchmarks.servers import COOKIE
from benchmarks.side_by_side import Comparison, compare
from clusterkit import GenServer, Node, Ref, call

SIZES = {"100 B": 100, "64 KiB": 64 << 10}


class Source(GenServer):
    """Yields the same item for ever."""

    @call
    async def items(self, size: int) -> AsyncIterator[bytes]:
        """Yield items of a size."""
        item = os.urandom(size)
        while True:
            yield item


async def serve() -> None:
    """Be the serving process, until stdin is closed."""
    grpc = servers.library("grpc")

    async def items(request: bytes, _context: object) -> AsyncIterator[bytes]:
        item = os.urandom(int(request))
        while True:
            yield item

    handlers = {"Items": grpc.unary_stream_rpc_method_handler(items)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Source", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with Node("server@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("bench")
        await node.start(Source(), name="source")
        print(node.id.address, port, flush=True)
        await asyncio.to_thread(sys.stdin.read)
    await server.stop(None)


async def read_for(items: AsyncIterable[bytes], seconds: float) -> float:
    """Return the items per second."""
    began, count = time.perf_counter(), 0
    async for _ in items:
        count += 1
        if time.perf_counter() >= began + seconds:
            break
    return count / (time.perf_counter() - began)


async def read_ours(source: Ref[Source], size: int, seconds: float) -> float:
    """Take one turn with clusterkit."""
    async with source.stream(Source.items, size) as items:
        return await read_for(items, seconds)


async def read_theirs(channel: Any, size: int, seconds: float) -> float:
    """Take one turn with gRPC."""
    items = channel.unary_stream("/Source/Items")(str(size).encode())
    try:
        return await read_for(items, seconds)
    finally:
        items.cancel()


async def measure(rounds: int, seconds: float) -> str:
    """Return the table."""
    pipe = asyncio.subprocess.PIPE
    async with servers.process(sys.executable, "-m", "benchmarks.streams", "serve", stdin=pipe, stdout=pipe) as server:
        address, port = (await servers.read_line(server)).split()
        async with (
            Node("reader@127.0.0.1:0", cookie=COOKIE) as node,
            servers.library("grpc").aio.insecure_channel(f"127.0.0.1:{port}") as channel,
        ):
            await node.ring.join("bench", seeds=[address])
            source = node.ref(Source, "source", on="server").with_(timeout=60)
            comparisons = [
                Comparison(
                    f"items of {name}",
                    partial(read_ours, source, size, seconds),
                    {"grpc.aio": partial(read_theirs, channel, size, seconds)},
                )
                for name, size in SIZES.items()
            ]
            return await compare("per second", comparisons, rounds)


if __name__ == "__main__":
    if sys.argv[1:] == ["serve"]:
        asyncio.run(serve())
    else:
        options = report.parser(__doc__, rounds=11, seconds=0.3).parse_args()
        rivals = servers.require("grpcio")
        report.publish("streams", asyncio.run(measure(options.rounds, options.seconds)), options, rivals)
