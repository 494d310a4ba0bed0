"""Actors by key compared with casty's: ``python -m benchmarks.actors_per_key``.

Each system runs three members on this machine with its default settings, and keeps three replicas of each state in memory.
One member makes the calls, and only to keys that run on the other two.
"""

import argparse
import asyncio
import logging
import math
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from importlib import import_module
from itertools import count, cycle, repeat
from typing import Any

from benchmarks import report, servers
from benchmarks.servers import COOKIE, process
from benchmarks.side_by_side import Turn, rate, take_turns
from clusterkit import GenServer, Node, call

Call = Callable[[str], Awaitable[int]]
GIVE_UP = 60.0  # seconds after a start or a kill
_numbers = count()


class Tally(GenServer):
    """A number for each key."""

    total: int = 0

    @call
    async def add(self) -> int:
        """Change the state."""
        self.total += 1
        return self.total

    @call
    async def read(self) -> int:
        """Change nothing."""
        return self.total


class Member:
    """A member of clusterkit's ring; `benchmarks.actors_per_key.casty_member` has its twin."""

    def __init__(self, node: Node) -> None:
        self.address = node.id.address
        tallies = self._tallies = node.actors(Tally)
        self.add: Call = lambda key: tallies[key].add()
        self.read: Call = lambda key: tallies[key].read()

    async def owner(self, key: str) -> str:
        """Return the address of the member that runs a key."""
        return getattr(self._tallies.owner(key), "address", "")


@asynccontextmanager
async def member(name: str, seeds: Sequence[str]) -> AsyncIterator[Member]:
    async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("benchmark", seeds)
        yield Member(node)
        await node.aclose(drain=False)


def member_of(system: str) -> Any:
    return member if system == "clusterkit" else import_module("benchmarks.actors_per_key.casty_member").member


async def serve(system: str, name: str, seed: str) -> None:
    async with member_of(system)(name, [seed]) as own:
        print(own.address, flush=True)
        await asyncio.Event().wait()


@asynccontextmanager
async def cluster(system: str) -> AsyncIterator[tuple[Any, dict[str, asyncio.subprocess.Process]]]:
    """Run three members; yield the one in this process, and the processes of the others by address."""
    async with AsyncExitStack() as stack, member_of(system)("m0", []) as own:
        others = {}
        for name in ("m1", "m2"):
            command = sys.executable, "-m", "benchmarks.actors_per_key", "--member", system, name, own.address
            running = await stack.enter_async_context(process(*command, stdout=asyncio.subprocess.PIPE))
            others[await servers.read_line(running)] = running
        async with asyncio.timeout(GIVE_UP):  # until each member owns keys
            while len({await own.owner(f"probe-{number}") for number in range(100)}) <= len(others):
                await asyncio.sleep(0.1)
        await first_calls(own, 1_000, 64)
        yield own, others


async def remote_keys(own: Any, wanted: int) -> list[str]:
    keys: list[str] = []
    while len(keys) < wanted:
        if await own.owner(key := f"key-{next(_numbers)}") != own.address:
            keys.append(key)
    return keys


async def first_calls(own: Any, keys: int, callers: int) -> float:
    """Change some new keys once each, and return the calls per second."""
    return await rate(own.add, await remote_keys(own, keys), GIVE_UP, callers=callers)


async def warm_calls(send: Call, keys: Sequence[str], seconds: float) -> float:
    """Run one caller for each key, and return the calls per second."""
    return sum(await asyncio.gather(*(rate(send, repeat(key), seconds) for key in keys)))


async def turns_of(own: Any, seconds: float) -> dict[str, Turn]:
    """Return the turns of one system, by the label of their row."""
    keys = await remote_keys(own, 64)
    await rate(own.add, keys, GIVE_UP)
    one_key = cycle(keys)  # another one in each turn, because the members that hold its replicas affect the time
    return {
        "no change, one caller": lambda: warm_calls(own.read, [next(one_key)], seconds),
        "no change, 64 callers": partial(warm_calls, own.read, keys, seconds),
        "a saved change, one caller": lambda: warm_calls(own.add, [next(one_key)], seconds),
        "a saved change, 64 callers": partial(warm_calls, own.add, keys, seconds),
        "a saved change, 64 callers of one key": lambda: warm_calls(own.add, [next(one_key)] * 64, seconds),
        "first call to a key, one caller": partial(first_calls, own, 80, 1),
        "first call to a key, 64 callers": partial(first_calls, own, 512, 64),
    }


async def recovery(own: Any, others: dict[str, asyncio.subprocess.Process]) -> float:
    """Kill the member of a key; return the seconds until that key answers for a change."""
    [key] = await remote_keys(own, 1)
    await own.add(key)
    others[await own.owner(key)].kill()
    began, total = time.perf_counter(), 0
    while not total and time.perf_counter() < began + GIVE_UP:
        with suppress(Exception):
            total = await asyncio.wait_for(own.add(key), 1.0)
        await asyncio.sleep(0.001)
    assert total != 1, "the state was lost"
    return time.perf_counter() - began


async def compare(systems: list[str], rounds: int, seconds: float) -> str:
    """Return the table."""
    async with AsyncExitStack() as stack:
        clusters = {system: await stack.enter_async_context(cluster(system)) for system in systems}
        by_system = {system: await turns_of(own, seconds) for system, (own, _) in clusters.items()}
        labels = list(by_system["clusterkit"])
        turns = await take_turns(
            {(row, system): by_system[system][row] for row in labels for system in systems}, rounds
        )
        recoveries = {system: await recovery(*clusters[system]) for system in systems}
    rows = [[label, *turns.cells((label, "clusterkit"), (label, "casty"))] for label in labels]
    waits = [report.figure(recoveries.get(system, math.nan), "s") for system in ("clusterkit", "casty")]
    rows.append(["time until a key answers after `kill -9`, measured once", *waits, ""])
    return report.markdown(["per second", "clusterkit", "casty", "ratio"], rows)


def main() -> None:
    parser = report.parser(__doc__, rounds=45, seconds=0.06)
    parser.add_argument("--member", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)
    if options.member:
        asyncio.run(serve(*options.member))
        return
    casty = servers.installed("casty")
    table = asyncio.run(compare(["clusterkit", *(["casty"] if casty else [])], options.rounds, options.seconds))
    report.publish("actors-by-key", table, options, casty)


if __name__ == "__main__":
    main()
