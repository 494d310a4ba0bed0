"""Rings of real members from a cold start to a rolling restart, with default settings and every main feature in use.

    python -m benchmarks.scale                 # 16, 64 and 128 members; about five minutes
    python -m benchmarks.scale 32 --restarts 32
    python -m benchmarks.scale --first-writes  # only the first use of the store; about a minute
    python -m benchmarks.scale 256 --batch 32  # the same, with 32 members starting at a time

Eight members share a process, and all join through one seed at the same moment. Each then writes to a store, changes an
actor by key, subscribes and publishes to a topic, and runs a job, without waiting for the others. The exit status is 1 if a
running member was declared down or an acknowledged write was lost.

With --first-writes, each member only writes 20 keys as soon as it lists all others. The exit status is 1 if a write fails.
With --batch, a batch starts when all earlier members are connected, and all write after the last one. With --early-writes,
each batch writes as it joins, so that replicas move while the ring grows.
"""

import asyncio
import json
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import AsyncExitStack
from statistics import mean, median
from typing import Any

import psutil

from benchmarks import report
from benchmarks.report import figure
from benchmarks.servers import process, read_line

PER_PROCESS = 8
KEYS = 2_000  # enough to use all 256 partitions
FIRST_WRITES = 20  # of each member
IDLE = 10.0  # seconds
TIMEOUT = 300.0  # seconds for each command
FAILED = "writes that failed"
DOWN = "running members declared down"
FAULTS = (DOWN, "acknowledged writes lost")


async def ask(host: Process, *command: object) -> Any:
    """Have a host run a command, and return its result."""
    assert host.stdin is not None
    host.stdin.write(json.dumps(command).encode() + b"\n")
    async with asyncio.timeout(TIMEOUT):
        return json.loads(await read_line(host))


class Ring:
    """The processes of one ring. Each public method measures one phase, and returns its rows of the table."""

    def __init__(self, stack: AsyncExitStack, size: int) -> None:
        self._stack = stack
        self._size = size
        self._hosts: list[Process] = []
        self._addresses: dict[str, str] = {}
        self._stopped: set[str] = set()  # the incarnations that have ended, as name/incarnation

    async def _open_host(self, names: list[str]) -> Process:
        started = process(sys.executable, "-m", "benchmarks.scale.host", stdin=PIPE, stdout=PIPE, stderr=DEVNULL)
        host = await self._stack.enter_async_context(started)
        self._addresses |= await ask(host, "open", names)
        return host

    async def _ask_all(self, *command: object) -> list[Any]:
        return await asyncio.gather(*(ask(host, *command) for host in self._hosts))

    def _cpu_per_member(self) -> float:
        return sum(sum(psutil.Process(host.pid).cpu_times()[:2]) for host in self._hosts) / self._size

    async def _open_up_to(self, size: int) -> list[Process]:
        """Open nodes until there are ``size``, and return the new processes."""
        names = [f"m{number}" for number in range(len(self._addresses), size)]
        shares = [names[first : first + PER_PROCESS] for first in range(0, len(names), PER_PROCESS)]
        hosts = await asyncio.gather(*map(self._open_host, shares))
        self._hosts += hosts
        return hosts

    async def _wrongly_down(self) -> int:
        down = {identity for identities in await self._ask_all("declared_down") for identity in identities}
        return len(down - self._stopped)

    async def _write_first(self, hosts: list[Process], keys: int) -> int:
        """Let the members of some hosts join and write. Return how many writes failed."""
        command = "write_first", [self._addresses["m0"]], len(self._addresses), keys
        return sum(failed for *_, failed in await asyncio.gather(*(ask(host, *command) for host in hosts)))

    async def start_in_batches(self, batch: int, *, early_writes: bool) -> dict[str, str]:
        """Start some members at a time, and let each write to the store. The times include the start of the processes."""
        start, failed = time.monotonic(), 0
        for size in (*range(batch, self._size, batch), self._size):
            failed += await self._write_first(await self._open_up_to(size), FIRST_WRITES if early_writes else 0)
            connected = figure(max(await self._ask_all("until_alive", size)) - start, "s")
            print(f"{size} members are connected after {connected}; {FAILED}: {failed}", file=sys.stderr)
        if not early_writes:
            failed = await self._write_first(self._hosts, FIRST_WRITES)
        return {
            "until all are connected": connected,
            f"until each has written {FIRST_WRITES} keys": figure(time.monotonic() - start, "s"),
            "CPU time per member": figure(self._cpu_per_member(), "s"),
            FAILED: str(failed),
            DOWN: str(await self._wrongly_down()),
        }

    async def first_writes(self) -> dict[str, str]:
        """Start all members at the same moment, and let each write to the store, without repeating a write that fails."""
        await self._open_up_to(self._size)
        start, cpu = time.monotonic(), self._cpu_per_member()
        replies = await self._ask_all("write_first", [self._addresses["m0"]], self._size, FIRST_WRITES)
        listed, written, failed = zip(*replies, strict=True)
        return {
            "until all members are listed": figure(max(listed) - start, "s"),
            f"until each has written {FIRST_WRITES} keys": figure(max(written) - start, "s"),
            "CPU time per member": figure(self._cpu_per_member() - cpu, "s"),
            FAILED: str(sum(failed)),
        }

    async def cold_start(self) -> dict[str, str]:
        """Start all members at the same moment."""
        await self._open_up_to(self._size)
        start, cpu = time.monotonic(), self._cpu_per_member()
        connected, serving = zip(*await self._ask_all("start", [self._addresses["m0"]], self._size), strict=True)
        return {
            "cold start: until all are connected": figure(max(connected) - start, "s"),
            "cold start: until all are serving": figure(max(serving) - start, "s"),
            "cold start: CPU time per member": figure(self._cpu_per_member() - cpu, "s"),
        }

    async def fill(self) -> dict[str, str]:
        """Use all partitions, and count the replicas and leaders of each member."""
        await ask(self._hosts[0], "write", KEYS)
        await ask(self._hosts[0], "until_spread")
        replicas, leaders = zip(*(pair for pairs in await self._ask_all("holdings") for pair in pairs), strict=True)
        return {
            f"{what} per member: least, mean, most": f"{min(counts)}, {mean(counts):.0f}, {max(counts)}"
            for what, counts in (("replicas", replicas), ("partitions led", leaders))
        }

    async def idle(self) -> dict[str, str]:
        """Measure the ring while the program does nothing. The traffic is that of the whole loopback interface."""
        await asyncio.sleep(IDLE)  # members publish their last details
        cpu, sent = self._cpu_per_member(), loopback_bytes()
        await asyncio.sleep(IDLE)
        memory = sum(psutil.Process(host.pid).memory_info().rss for host in self._hosts)
        return {
            "idle: CPU per member": figure(100 * (self._cpu_per_member() - cpu) / IDLE, "%"),
            "idle: bytes sent per member and second": figure((loopback_bytes() - sent) / self._size / IDLE),
            "memory of a process with eight members": figure(memory / len(self._hosts) / 1e6, "MB"),
        }

    async def join_and_kill(self) -> dict[str, str]:
        """Add a member in a process of its own, let it take its replicas, and kill it."""
        host = await self._open_host([name := f"m{self._size}"])
        start, cpu = time.monotonic(), self._cpu_per_member()
        joined = max(await ask(host, "start", [self._addresses["m0"]], self._size + 1))
        await ask(self._hosts[0], "until_spread")
        rows = {
            "join: until it is connected to all and serving": figure(joined - start, "s"),
            "join: CPU time of each other member": figure(1000 * (self._cpu_per_member() - cpu), "ms"),
        }
        self._stopped.add(await ask(host, "identity", name))
        start = time.monotonic()
        host.kill()
        noticed = max(await self._ask_all("until_down", name))
        await ask(self._hosts[0], "write", KEYS)
        rows["`kill -9`: until all know"] = figure(noticed - start, "s")
        rows[f"`kill -9`: until {KEYS:,} keys are written again"] = figure(time.monotonic() - start, "s")
        await ask(self._hosts[0], "remove", name)
        await ask(self._hosts[0], "until_replicated")
        return rows

    async def rolling_restart(self, count: int) -> dict[str, str]:
        """Restart members in turn, each when all partitions have their replicas again."""
        durations = []
        for number in range(self._size)[-count:]:
            host, name = self._hosts[number // PER_PROCESS], f"m{number}"
            self._stopped.add(await ask(host, "identity", name))
            start = time.monotonic()
            await ask(host, "close", name)
            self._addresses |= await ask(host, "open", [name])
            await ask(host, "start", [self._addresses["m0" if number else "m1"]], self._size)
            await ask(host, "until_replicated")
            durations.append(time.monotonic() - start)
        return {"rolling restart: median time per member": figure(median(durations), "s")}

    async def faults(self) -> dict[str, str]:
        """Count what must never happen."""
        counts = await self._wrongly_down(), await ask(self._hosts[0], "lost", KEYS)
        return dict(zip(FAULTS, map(str, counts), strict=True))


def loopback_bytes() -> int:
    """Return the bytes sent on the loopback interface, with their headers."""
    interfaces = psutil.net_io_counters(pernic=True)
    return sum(counters.bytes_sent for name, counters in interfaces.items() if name.startswith("lo"))


async def measure(size: int, restarts: int) -> dict[str, str]:
    """Take a ring through all phases, and return its column of the table."""
    async with AsyncExitStack() as stack:
        ring = Ring(stack, size)
        rows = await ring.cold_start() | await ring.fill() | await ring.idle() | await ring.join_and_kill()
        return rows | await ring.rolling_restart(restarts) | await ring.faults()


async def measure_first_writes(size: int) -> dict[str, str]:
    """Start a ring, and return its column of the table of first writes."""
    async with AsyncExitStack() as stack:
        return await Ring(stack, size).first_writes()


async def measure_batches(size: int, batch: int, *, early_writes: bool) -> dict[str, str]:
    """Start a ring in batches, and return its column of the table."""
    async with AsyncExitStack() as stack:
        return await Ring(stack, size).start_in_batches(batch, early_writes=early_writes)


def main() -> None:
    """Read the arguments and print the table."""
    parser = report.parser(__doc__)
    parser.add_argument("members", type=report.count, nargs="*", default=[16, 64, 128])
    parser.add_argument("--restarts", type=report.count, default=8, help="members to restart (default: %(default)s)")
    parser.add_argument("--first-writes", action="store_true", help="measure only the first writes to the store")
    parser.add_argument("--batch", type=report.count, help="start this many members at a time, and then write")
    parser.add_argument("--early-writes", action="store_true", help="with --batch, each batch writes as it joins")
    options = parser.parse_args()
    if min(options.members) < 4:
        parser.error("a ring needs at least 4 members")
    if options.early_writes and not options.batch:
        parser.error("--early-writes needs --batch")
    sizes = options.members
    if options.batch:
        runs = (measure_batches(size, options.batch, early_writes=options.early_writes) for size in sizes)
        name, columns = "batches", [asyncio.run(run) for run in runs]
    elif options.first_writes:
        name, columns = "first-writes", [asyncio.run(measure_first_writes(size)) for size in sizes]
    else:
        name, columns = "scale", [asyncio.run(measure(size, options.restarts)) for size in sizes]
    rows = [[label, *(column[label] for column in columns)] for label in columns[0]]
    report.publish(name, report.markdown(["members", *map(str, sizes)], rows), options)
    sys.exit(any(column.get(fault, "0") != "0" for column in columns for fault in (*FAULTS, FAILED)))


if __name__ == "__main__":
    main()
