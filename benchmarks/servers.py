"""Helpers that start processes and the servers of rivals (Redis, NATS, etcd) on the loopback interface."""

import asyncio
import importlib
import shutil
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

COOKIE = "the cookie of a benchmark"


def library(name: str) -> Any:
    """Import what the ``bench`` extra installs."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        sys.exit(f"no {name.partition('.')[0]} in this Python: pip install -e '.[bench]' in the checkout")


def redis_server() -> str:
    """Find the program, or say how to get it."""
    path = shutil.which("redis-server")
    if path is None:
        sys.exit(
            "no redis-server on this machine: apt-get install redis-server (the daemon that it begins stays unused)"
        )
    return path


def free_port() -> int:
    """A port that was free a moment ago."""
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])


def redis_options(port: int, folder: str) -> list[str]:
    """Options of a server that keeps nothing, listens on the loopback alone, and has a socket for ``--unix``.

    >>> redis_options(6379, "/tmp/x")[:4]
    ['--bind', '127.0.0.1', '--port', '6379']
    """
    quiet = ["--save", "", "--appendonly", "no", "--daemonize", "no", "--logfile", f"{folder}/log"]
    return ["--bind", "127.0.0.1", "--port", str(port), "--unixsocket", f"{folder}/socket", "--dir", folder, *quiet]


def nats_server() -> str:
    """Find the program, or say how to get it."""
    path = shutil.which("nats-server")
    if path is None:
        sys.exit("no nats-server on this machine: apt-get install nats-server")
    return path


def nats_options(port: int) -> list[str]:
    """Options of a server that listens on the loopback alone.

    >>> nats_options(4222)
    ['--addr', '127.0.0.1', '--port', '4222']
    """
    return ["--addr", "127.0.0.1", "--port", str(port)]


@asynccontextmanager
async def process(*command: str, **options: Any) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a process, and kill it at the end."""
    running = await asyncio.create_subprocess_exec(*command, **options)
    try:
        yield running
    finally:
        if running.returncode is None:
            running.kill()
        await running.wait()


@asynccontextmanager
async def etcd_client(folder: Path, members: int = 3) -> AsyncIterator[tuple[Any, int]]:
    """Run some members of etcd, and return a client of one, and its port."""
    import aetcd  # noqa: PLC0415 - only for this benchmark

    ports = [(free_port(), free_port()) for _ in range(members)]
    peers = ",".join(f"e{number}=http://127.0.0.1:{peer}" for number, (_, peer) in enumerate(ports))
    async with AsyncExitStack() as stack:
        for number, (client, peer) in enumerate(ports):
            urls = [f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"]
            options = {
                "name": f"e{number}",
                "data-dir": str(folder / f"e{number}"),
                "listen-client-urls": urls[0],
                "advertise-client-urls": urls[0],
                "listen-peer-urls": urls[1],
                "initial-advertise-peer-urls": urls[1],
                "initial-cluster": peers,
                "log-level": "error",
            }
            command = ["etcd", *(part for name, value in options.items() for part in (f"--{name}", value))]
            await stack.enter_async_context(process(*command, stderr=asyncio.subprocess.DEVNULL))
        client = aetcd.Client(host="127.0.0.1", port=ports[0][0])
        async with asyncio.timeout(30):
            while True:
                try:
                    await client.put(b"ready", b"")
                    break
                except aetcd.exceptions.ClientError:
                    await asyncio.sleep(0.1)
        yield client, ports[0][0]
        await client.close()


@asynccontextmanager
async def redis_client() -> AsyncIterator[Any]:
    """Run a Redis server, and return a client."""
    from redis.asyncio import Redis  # type: ignore[import-not-found,unused-ignore]  # noqa: PLC0415 - of [bench]
    from redis.exceptions import ConnectionError as Refused  # type: ignore[import-not-found,unused-ignore]  # noqa: PLC0415

    port = free_port()
    async with process("redis-server", "--port", str(port), "--save", "", stdout=asyncio.subprocess.DEVNULL):
        client = Redis(port=port)
        async with asyncio.timeout(30):
            while True:
                try:
                    await client.ping()
                    break
                except Refused:
                    await asyncio.sleep(0.05)
        yield client
        await client.aclose()
