"""The rivals: whether they are installed, their versions, and their servers on the loopback interface."""

import asyncio
import importlib
import importlib.metadata
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

COOKIE = "the cookie of a benchmark"
START_TIMEOUT = 60.0  # seconds


class Program(NamedTuple):
    """A rival or tool that is not a Python package."""

    title: str
    debian_package: str
    version_arguments: tuple[str, ...] = ("--version",)


PROGRAMS = {
    "cc": Program("cc", "gcc"),
    "erl": Program(
        "Erlang/OTP", "erlang-base", ("-noshell", "-eval", "io:put_chars(erlang:system_info(otp_release)), halt().")
    ),
    "etcd": Program("etcd", "etcd-server"),
    "nats-server": Program("nats-server", "nats-server"),
    "redis-benchmark": Program("redis-benchmark", "redis-tools"),
    "redis-server": Program("redis-server", "redis-server"),
    "serf": Program("serf", "serf", ("version",)),
    "valgrind": Program("valgrind", "valgrind"),
}


def version_of(name: str) -> str | None:
    """Return the name and version of one of `PROGRAMS` or of a Python distribution, or None if it is not installed."""
    try:
        if program := PROGRAMS.get(name):
            output = subprocess.check_output([name, *program.version_arguments], stdin=subprocess.DEVNULL, text=True)
            return " ".join([program.title, *re.findall(r"\d+(?:\.\d+)*", output)[:1]])
        return f"{'redis-py' if name == 'redis' else name} {importlib.metadata.version(name)}"
    except FileNotFoundError, importlib.metadata.PackageNotFoundError:
        return None


def how_to_install(name: str) -> str:
    """Return the message for a missing program or distribution."""
    if name in PROGRAMS:
        return f"{name} is not installed. On Debian or Ubuntu, run: apt-get install {PROGRAMS[name].debian_package}"
    return f"{name} is not installed for {sys.executable}. Run this in the checkout, with that Python: pip install -e '.[bench]'"


def installed(*names: str) -> list[str]:
    """Return the versions of all parts of one rival. If a part is missing, say how to install it and return none."""
    versions = {name: version_of(name) for name in names}
    if missing := [name for name, version in versions.items() if version is None]:
        print(*map(how_to_install, missing), sep="\n", file=sys.stderr)
        return []
    return list(filter(None, versions.values()))


def require(*names: str) -> list[str]:
    """Return the versions of the rivals, or exit with a message that says how to install those that are missing."""
    return installed(*names) or sys.exit(1)


def library(name: str) -> Any:
    """Import a module of the ``bench`` extra."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        sys.exit(how_to_install(name.partition(".")[0]))


def free_port() -> int:
    """Return a port that was free a moment ago."""
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])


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


async def read_line(running: asyncio.subprocess.Process) -> str:
    """Return the next line that a process prints."""
    assert running.stdout is not None
    if not (line := await running.stdout.readline()):
        raise RuntimeError(f"process {running.pid} ended with status {await running.wait()}")
    return line.decode().strip()


async def output_of(*command: str) -> str:
    """Run a program to its end, and return what it printed."""
    async with process(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as running:
        output = (await running.communicate())[0].decode()
    if running.returncode:
        raise RuntimeError(f"{' '.join(command)} ended with status {running.returncode}:\n{output}")
    return output


async def ask_all(processes: Sequence[asyncio.subprocess.Process], request: object) -> list[Any]:
    """Send a line of JSON to some processes at once, and return the line of JSON with which each one answers."""
    for running in processes:
        assert running.stdin is not None
        running.stdin.write(json.dumps(request).encode() + b"\n")
    return [json.loads(await read_line(running)) for running in processes]


async def pipelined(client: Any, command: Callable[[Any, Any], object], arguments: Iterable[Any]) -> list[Any]:
    """Send Redis one command for each argument in a single round trip, without a transaction."""
    pipeline = client.pipeline(transaction=False)
    for argument in arguments:
        command(pipeline, argument)
    return list(await pipeline.execute())


class Server(NamedTuple):
    """A running server."""

    pid: int
    port: int


@asynccontextmanager
async def _listening(port: int, *command: str, **options: Any) -> AsyncIterator[Server]:
    """Run a server, and wait until it accepts connections."""
    if not shutil.which(command[0]):
        sys.exit(how_to_install(command[0]))
    async with process(*command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options) as running:
        async with asyncio.timeout(START_TIMEOUT):
            while True:
                if running.returncode is not None:
                    raise RuntimeError(f"{' '.join(command)} ended with status {running.returncode}")
                with socket.socket() as probe:
                    if probe.connect_ex(("127.0.0.1", port)) == 0:
                        break
                await asyncio.sleep(0.02)
        yield Server(running.pid, port)


@asynccontextmanager
async def redis(*, durable: bool = False, variables: Mapping[str, str] | None = None) -> AsyncIterator[Server]:
    """Run a Redis server that keeps nothing on disk or, if ``durable``, syncs every write."""
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        options = ["--bind", "127.0.0.1", "--port", str(port), "--dir", folder, "--save", ""]
        if durable:
            options += ["--appendonly", "yes", "--appendfsync", "always"]
        async with _listening(port, "redis-server", *options, env={**os.environ, **(variables or {})}) as server:
            yield server


@asynccontextmanager
async def redis_client() -> AsyncIterator[Any]:
    """Run a Redis server that keeps nothing on disk, and yield a client."""
    async with redis() as server, library("redis.asyncio").Redis(host="127.0.0.1", port=server.port) as client:
        yield client


def postgres(*, durable: bool = False) -> AbstractContextManager[Any]:
    """Run the tests' PostgreSQL server, which syncs every commit if ``durable``. Exit if it is not installed."""
    helper = importlib.import_module("tests.support.postgres")
    if not helper.which("initdb"):  # the helper would import pytest, to skip a test
        sys.exit("PostgreSQL is not installed. On Debian or Ubuntu, run: apt-get install postgresql")
    server: AbstractContextManager[Any] = helper.run_postgres(durable=durable)
    return server


@asynccontextmanager
async def nats() -> AsyncIterator[Server]:
    """Run a NATS server."""
    port = free_port()
    async with _listening(port, "nats-server", "--addr", "127.0.0.1", "--port", str(port)) as server:
        yield server


@asynccontextmanager
async def etcd_client(folder: Path, members: int = 3) -> AsyncIterator[tuple[Any, int]]:
    """Run some members of etcd, and yield a client of the leader, which answers fastest, and its port."""
    aetcd = library("aetcd")
    ports = [(free_port(), free_port()) for _ in range(members)]
    peers = ",".join(f"e{number}=http://127.0.0.1:{peer}" for number, (_, peer) in enumerate(ports))
    async with AsyncExitStack() as stack:
        clients = {}
        for number, (port, peer) in enumerate(ports):
            urls = [f"http://127.0.0.1:{port}", f"http://127.0.0.1:{peer}"]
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
            arguments = (part for name, value in options.items() for part in (f"--{name}", value))
            await stack.enter_async_context(_listening(port, "etcd", *arguments))
            clients[port] = aetcd.Client(host="127.0.0.1", port=port)
            stack.push_async_callback(clients[port].close)
        async with asyncio.timeout(START_TIMEOUT):
            while True:
                try:
                    await clients[port].put(b"ready", b"")
                    leader = (await clients[port].status()).leader
                    break
                except aetcd.exceptions.ClientError:
                    await asyncio.sleep(0.1)
        port = ports[int(leader.name.removeprefix("e"))][0]
        yield clients[port], port
