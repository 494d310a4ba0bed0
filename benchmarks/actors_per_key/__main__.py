"""Actors by key beside casty's: warm calls without and with a change, first calls, and the time after ``kill -9``.

    python -m benchmarks.actors_per_key            # a minute; casty needs Python 3.12: pip install casty

Each system runs three members on this machine with its default settings, and keeps three copies of each state in memory.
One member calls, and only keys that run on the other two. The plain actors to compare with are as many as the keys.
Rounds alternate; the figures are their medians.
"""

import argparse
import asyncio
import logging
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import count
from statistics import median
from typing import Any

from benchmarks.servers import COOKIE, process
from benchmarks.side_by_side import machine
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
        self.node = node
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
        for number in range(64):
            await node.start(Tally(), name=f"plain-{number}")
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
            assert running.stdout is not None
            others[(await running.stdout.readline()).decode().strip()] = running
        async with asyncio.timeout(GIVE_UP):  # until each member owns keys
            while len({await own.owner(f"probe-{number}") for number in range(100)}) <= len(others):
                await asyncio.sleep(0.1)
        await first_calls(own.add, await remote_keys(own, 1_000), 64)
        yield own, others


async def remote_keys(own: Any, wanted: int) -> list[str]:
    keys: list[str] = []
    while len(keys) < wanted:
        if await own.owner(key := f"key-{next(_numbers)}") != own.address:
            keys.append(key)
    return keys


async def first_calls(send: Call, keys: Sequence[str], callers: int) -> float:
    """Call each key once; return the calls per second."""
    left, began = iter(keys), time.perf_counter()

    async def caller() -> None:
        for key in left:
            await send(key)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return len(keys) / (time.perf_counter() - began)


async def warm_calls(send: Call, keys: Sequence[str], seconds: float) -> float:
    """Call each key from a caller of its own; return the calls per second."""
    began = time.perf_counter()

    async def caller(key: str) -> int:
        calls = 0
        while time.perf_counter() < began + seconds:
            await send(key)
            calls += 1
        return calls

    return sum(await asyncio.gather(*map(caller, keys))) / (time.perf_counter() - began)


async def one_round(own: Any, seconds: float) -> dict[str, float]:
    keys, rates = await remote_keys(own, 64), {}
    await first_calls(own.add, keys, 64)
    for callers in (1, 64):
        rates[f"no change, {callers} at once"] = await warm_calls(own.read, keys[:callers], seconds)
        if isinstance(own, Member):
            plain = {key: own.node.ref(Tally, f"plain-{at}", on=f"m{1 + at % 2}").proxy for at, key in enumerate(keys)}
            rates[f"plain {callers}"] = await warm_calls(lambda key: plain[key].read(), keys[:callers], seconds)  # noqa: B023
        rates[f"a change, {callers} at once"] = await warm_calls(own.add, keys[:callers], seconds)
        rates[f"first call, {callers} at once"] = await first_calls(own.add, await remote_keys(own, 500), callers)
    rates["a change, 64 at once, one key"] = await warm_calls(own.add, keys[:1] * 64, seconds)
    return rates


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


async def compare(rounds: int, seconds: float) -> None:
    systems = ["clusterkit", *(["casty"] if find_spec("casty") else [])]
    found: dict[str, defaultdict[str, list[float]]] = {system: defaultdict(list) for system in systems}
    async with AsyncExitStack() as stack:
        clusters = {system: await stack.enter_async_context(cluster(system)) for system in systems}
        for system in systems * rounds:
            for row, rate in (await one_round(clusters[system][0], seconds)).items():
                found[system][row].append(rate)
        ours, *rivals = ({row: median(rates) for row, rates in each.items()} for each in found.values())
        print(machine())
        print(f"{'calls per second':32}{'clusterkit':>11}", *(f"{'casty':>9}{'ratio':>7}" for _ in rivals))
        for row in sorted(row for row in ours if not row.startswith("plain")):
            print(f"{row:32}{ours[row]:11,.0f}", *(f"{each[row]:9,.0f}{ours[row] / each[row]:7.2f}" for each in rivals))
        for callers in (1, 64):
            cost = ours[f"plain {callers}"] / ours[f"no change, {callers} at once"]
            print(f"a call without a change costs {cost:.2f} plain calls, {callers} at once")
        for system in systems:
            print(f"{system} answers {await recovery(*clusters[system]):.3f} s after kill -9", flush=True)
    if not rivals:
        print("to compare, with Python 3.12 or later: pip install casty")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.5, help="of each row in each round")
    parser.add_argument("--member", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)
    asyncio.run(serve(*options.member) if options.member else compare(options.rounds, options.seconds))


if __name__ == "__main__":
    main()
