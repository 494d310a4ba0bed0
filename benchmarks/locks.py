"""Locks beside etcd's own and Redis' ``SET NX``: without contention, and handed over with 16 waiting, in one run.

    python -m benchmarks.locks                  # a minute; needs etcd and redis-server, and pip install aetcd redis

Everything runs on this machine. clusterkit runs twice: with its file of one machine, for which two nodes ask, and with three
voters, each a process with its own file. etcd runs once with one member and once with three; its lock service is called over gRPC
with a lease for each caller. Redis is one server without a disk, and its waiting callers try again every 5 ms. Rounds alternate; the figures are
medians of all rounds, in milliseconds.

A hand-over is measured twice. After a block of 5 ms all 16 others wait. After an empty block the former holder is still asking
again, and that is part of the time.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.servers import COOKIE, etcd_client, process, redis_client
from benchmarks.side_by_side import machine
from clusterkit import Config, Node

WAITING = 16
HELD = 0.005  # seconds
NAMES = 200
TTL = 10_000  # milliseconds
VOTERS = ["m0", "m1", "m2"]
Locked = Callable[[str, int], AbstractAsyncContextManager[Any]]
"""Takes a name, and the number of the caller."""


async def voter(name: str, seed: str, folder: str) -> None:
    """Vote until this process is killed."""
    async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE, state_dir=folder, config=Config(voters=VOTERS)) as node:
        await node.ring.join("benchmark", seeds=[seed])
        print("ready", flush=True)
        await asyncio.Event().wait()


@asynccontextmanager
async def one_machine(folder: Path) -> AsyncIterator[Locked]:
    """Two nodes of a group."""
    os.environ["CLUSTERKIT_LOCAL_DIR"] = str(folder)
    async with Node("benchmark") as one, Node("benchmark") as other:
        yield lambda name, caller: (one, other)[caller % 2].lock(name)


@asynccontextmanager
async def voters(folder: Path) -> AsyncIterator[Locked]:
    """Three voters, one of them in this process, which also asks."""
    async with AsyncExitStack() as stack:
        config = Config(voters=VOTERS)
        node = Node("m0@127.0.0.1:0", cookie=COOKIE, state_dir=folder / "m0", config=config)
        await stack.enter_async_context(node)
        await node.ring.join("benchmark")
        for name in VOTERS[1:]:
            command = [sys.executable, "-m", "benchmarks.locks", "--voter", name, node.id.address, str(folder / name)]
            running = await stack.enter_async_context(process(*command, stdout=asyncio.subprocess.PIPE))
            assert running.stdout is not None
            await running.stdout.readline()
        yield lambda name, _: node.lock(name)


@asynccontextmanager
async def etcd(folder: Path, members: int) -> AsyncIterator[Locked]:
    """The lock service of etcd: https://etcd.io/docs/v3.5/dev-guide/api_concurrency_reference_v3/."""
    import grpc  # type: ignore[import-untyped,import-not-found,unused-ignore]  # noqa: PLC0415 - comes with aetcd

    async with (
        etcd_client(folder, members) as (client, port),
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):
        leases = [await client.lease(3_600) for _ in range(WAITING + 1)]  # callers with one lease are one holder
        ask = {
            name: channel.unary_unary(f"/v3lockpb.Lock/{name}", request_serializer=bytes, response_deserializer=bytes)
            for name in ("Lock", "Unlock")
        }

        @asynccontextmanager
        async def locked(name: str, caller: int) -> AsyncIterator[None]:
            lease = leases[caller]
            key = _field(await ask["Lock"](b"\x0a" + _sized(name.encode()) + b"\x10" + _varint(lease.id)), 2)
            yield
            await ask["Unlock"](b"\x0a" + _sized(key))

        yield locked


def _varint(number: int) -> bytes:
    found = bytearray()
    while number > 127:
        found.append(number & 127 | 128)
        number >>= 7
    return bytes([*found, number])


def _sized(data: bytes) -> bytes:
    return _varint(len(data)) + data


def _field(message: bytes, wanted: int) -> bytes:
    """Return a field of a protobuf message whose fields before it have a length too."""
    place = 0
    while True:
        number, size, shift, place = message[place] >> 3, 0, 0, place + 1
        while True:
            byte, place = message[place], place + 1
            size |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                break
        if number == wanted:
            return message[place : place + size]
        place += size


@asynccontextmanager
async def redis() -> AsyncIterator[Locked]:
    """``SET name token NX PX``, and a script that deletes the name if it has the token."""
    async with redis_client() as client:
        release = client.register_script(
            "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"
        )

        @asynccontextmanager
        async def locked(name: str, caller: int) -> AsyncIterator[None]:
            while not await client.set(name, caller, nx=True, px=TTL):
                await asyncio.sleep(0.005)
            yield
            await release(keys=[name], args=[caller])

        yield locked


async def alone(locked: Locked, seconds: float) -> list[float]:
    """Lock and unlock free names; return how long each pair took."""
    taken: list[float] = []
    end = time.perf_counter() + seconds
    while (start := time.perf_counter()) < end:
        async with locked(f"free-{len(taken) % NAMES}", 0):
            pass
        taken.append(time.perf_counter() - start)
    return taken


async def handed_over(locked: Locked, seconds: float, held: float) -> list[float]:
    """Let callers wait for one name; return the times from the end of a block to the beginning of the next one."""
    taken: list[float] = []
    left_at: list[float] = []
    end = time.perf_counter() + seconds

    async def use(caller: int) -> None:
        while time.perf_counter() < end:
            async with locked("busy", caller):
                if left_at:
                    taken.append(time.perf_counter() - left_at.pop())
                await asyncio.sleep(held)
                left_at[:] = [time.perf_counter()]

    await asyncio.gather(*(use(caller) for caller in range(WAITING + 1)))
    return taken


async def check_exclusion(name: str, locked: Locked) -> None:
    """Stop unless a second caller waits for the first one: else no hand-over would be measured."""
    inside: set[int] = set()

    async def use(caller: int) -> None:
        async with locked("checked", caller):
            if inside:
                sys.exit(f"{name}: two callers hold one lock")
            inside.add(caller)
            await asyncio.sleep(0.1)
            inside.remove(caller)

    await asyncio.gather(use(0), use(1))


async def main(folder: Path, rounds: int, seconds: float) -> None:
    """Measure all in turn, and print the medians."""
    async with AsyncExitStack() as stack:
        for name in ("machine", "voters", "etcd1", "etcd3"):
            (folder / name).mkdir(mode=0o700)
        contestants = {
            "clusterkit, one machine": await stack.enter_async_context(one_machine(folder / "machine")),
            "clusterkit, 3 voters": await stack.enter_async_context(voters(folder / "voters")),
            "etcd, 1 member": await stack.enter_async_context(etcd(folder / "etcd1", 1)),
            "etcd, 3 members": await stack.enter_async_context(etcd(folder / "etcd3", 3)),
            "redis, SET NX": await stack.enter_async_context(redis()),
        }
        results: dict[str, list[list[float]]] = {name: [[], [], []] for name in contestants}
        for name, locked in contestants.items():
            await check_exclusion(name, locked)
            await alone(locked, 0.3)
        for _ in range(rounds):
            for name, locked in contestants.items():
                results[name][0].extend(await alone(locked, seconds))
                results[name][1].extend(await handed_over(locked, seconds, HELD))
                results[name][2].extend(await handed_over(locked, seconds, 0.0))
    print(machine())
    print(f"{'':26}", *(f"{title:>16}" for title in ("lock and unlock", "hand over", "empty blocks")))
    for name, columns in results.items():
        print(f"{name:26}", *(f"{median(each) * 1000:13.2f} ms" for each in columns))
    for ours, theirs in (("one machine", "1 member"), ("3 voters", "3 members")):
        pairs = zip(results[f"clusterkit, {ours}"], results[f"etcd, {theirs}"], strict=True)
        print(f"{ours + ' / etcd':26}", *(f"{median(one) / median(other):16.2f}" for one, other in pairs))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--voter", nargs=3, help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement")
    parser.add_argument("--folder", type=Path, help="where the files are, for another disk")
    options = parser.parse_args()
    if options.voter:
        asyncio.run(voter(*options.voter))
    else:
        with tempfile.TemporaryDirectory(dir=options.folder) as folder:
            asyncio.run(main(Path(folder), options.rounds, options.seconds))
