"""Large rings in simulation, with a store, actors by key, topics and jobs in use.

    python -m benchmarks.large_ring           # 16 and 256 members; about twenty minutes and 3.5 GB
    python -m benchmarks.large_ring 16 64     # about two minutes

Times are virtual, with 1 to 2 ms between any two members. Computing takes no virtual time, so this shows what the protocols
cost, and `benchmarks.scale` shows what happens under overload. A message is one write to a connection.
"""

import asyncio
import gc
import logging
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import NamedTuple

from benchmarks import report
from clusterkit import CallError, GenServer, MemberDown, Node, NoQuorum, call, job
from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster, simulate

KEYS = 3_000  # enough to fill all partitions
ROOM_SIZE = 4  # subscribers of each topic
RESTARTED = 3  # members in the rolling restart
POLL = 0.25  # seconds
STABLE = 7.0  # seconds without a change; the store waits 5 s before it moves replicas
TIMEOUT = 300.0  # seconds for each phase
IDLE = 10.0  # seconds


class Tally(GenServer):
    """An actor by key whose state changes with each call."""

    count: int

    @call
    async def add(self) -> int:
        """Count one call."""
        self.count += 1
        return self.count


@job
async def double(number: int) -> int:
    return 2 * number


class Phase(NamedTuple):
    """How long a phase took until the ring had settled, and what it cost each member on average."""

    seconds: float
    messages: float
    size: float
    """Bytes sent."""
    cpu: float
    """Real seconds, which include the simulator's own work."""
    busiest: int
    """The most bytes that any one member sent."""


class Result(NamedTuple):
    """The figures for one size of ring."""

    phases: dict[str, Phase]
    false_verdicts: int
    failures: int
    """Operations that failed and were repeated."""
    replicas: list[int]
    """The number of partitions that each member holds."""
    leaders: list[int]


class Ring:
    """A simulated ring, and what is done to it. Each action returns the time at which the ring had settled."""

    def __init__(self, size: int) -> None:
        self.sim = SimCluster([], app=self._start_app, conditions=Conditions(fragmentation=0))
        self.false_verdicts = self.failures = 0
        self._names = [f"m{number}" for number in range(size)]
        self._polling = 0.0  # CPU seconds that `_settled` has taken to look at all members
        self._stopped: set[tuple[str, int]] = set()  # names and incarnations

    async def _start_app(self, node: Node) -> None:
        node.ring.on(MemberDown, self._check_verdict)
        node.actors(Tally, idle_timeout=3_600)

    def _check_verdict(self, event: MemberDown) -> None:
        self.false_verdicts += (event.member.name, event.member.node.incarnation) not in self._stopped

    def _expect_to_stop(self, name: str) -> None:
        self._stopped.add((name, self.sim[name].id.incarnation))

    def _room(self, node: Node) -> str:
        return f"room:{int(node.id.name[1:]) // ROOM_SIZE}"

    async def _start(self, name: str) -> None:
        node = await self.sim.start(name, seeds=self._names[:1])
        await self.sim.run(name, self._take_part(node))

    async def _take_part(self, node: Node) -> None:
        node.jobs.work(double)
        await node.start(Listener(self._room(node)))

    async def _use(self, node: Node) -> None:
        """Use each feature once. While a large ring is still connecting, that may take several attempts."""
        while True:
            try:
                return await self._try_to_use(node)
            except CallError, NoQuorum:
                self.failures += 1
                await asyncio.sleep(1)

    async def _try_to_use(self, node: Node) -> None:
        name = node.id.name
        await node.store("ring").put(name, 1)
        await node.actors(Tally)[name].add()
        await node.topic(self._room(node)).publish(name)
        await (await node.jobs.enqueue(double, 1)).result(TIMEOUT)

    def holdings(self) -> list[tuple[int, int]]:
        """Return how many partitions each member holds, and how many of them it leads."""
        holdings = (node.store.holding() for node in self.sim.running)
        return [(held.partitions, held.partitions_led) if held else (0, 0) for held in holdings]

    async def _settled(self) -> float:
        """Wait until all members see each other and the replicas have stopped moving, and return since when."""
        since, last, is_complete = now(), self.holdings(), False
        while True:
            await asyncio.sleep(POLL)
            cpu, nodes, holdings = time.process_time(), self.sim.running, self.holdings()
            is_complete = is_complete or all(len(node.ring.alive) == len(nodes) for node in nodes)
            if holdings != last or not is_complete:
                since, last = now(), holdings
            self._polling += time.process_time() - cpu
            if now() >= since + STABLE:
                if not (await self.sim["m0"].store.status()).moving:
                    return since
                await asyncio.sleep(1)  # a large ring takes changes together, so its moves begin later

    async def cold_start(self) -> float:
        """Start all members at the same moment. Each uses every feature as soon as it has joined."""

        async def start_and_use(name: str) -> None:
            await self._start(name)
            await self.sim.run(name, self._use(self.sim[name]))

        await asyncio.gather(*map(start_and_use, self._names))
        await self.sim["m0"].store("ring").put_many({f"key:{number}": number for number in range(KEYS)})
        return await self._settled()

    async def idle(self) -> float:
        """Do nothing."""
        await asyncio.sleep(IDLE)
        return now()

    async def use(self) -> float:
        """Let each member write a key, call an actor, publish a message and run a job."""
        await asyncio.gather(*(self.sim.run(node.id.name, self._use(node)) for node in self.sim.running))
        return now()

    async def join(self) -> float:
        """Add one member."""
        self._names.append(f"m{len(self._names)}")
        await self._start(self._names[-1])
        return await self._settled()

    async def crash(self) -> float:
        """Cut the power of the member that leads the most partitions, apart from the seed."""
        leaders = {node.id.name: led for node, (_, led) in zip(self.sim.running, self.holdings(), strict=True)}
        name = max(self._names[1:], key=leaders.__getitem__)
        self._expect_to_stop(name)
        self.sim.crash(name)
        self._names.remove(name)
        return await self._settled()

    async def remove(self) -> float:
        """Remove the crashed member, so that the store replaces its replicas."""
        ring = self.sim["m0"].ring
        await ring.remove(*(member.name for member in ring.members if member.name not in self._names))
        return await self._settled()

    async def restart(self) -> float:
        """Stop some members and start them again, each as soon as the store allows it."""
        for name in self._names[1 : 1 + RESTARTED]:
            while not (await self.sim["m0"].store.status()).can_stop:
                await asyncio.sleep(1)
            self._expect_to_stop(name)
            await self.sim.stop(name)
            await self._start(name)
        return await self._settled()

    async def measure(self, action: Callable[[], Awaitable[float]]) -> Phase:
        """Run an action, and count the traffic until the ring has settled."""
        start, first, cpu = now(), len(self.sim.trace), time.process_time() - self._polling
        async with asyncio.timeout(TIMEOUT):
            end = await action()
        cpu = time.process_time() - self._polling - cpu
        messages, sent = 0, Counter[str]()
        for at, kind, facts in islice(self.sim.trace, first, None):
            if kind == "data" and at <= end:
                messages += 1
                sent[str(facts[0]).partition(">")[0]] += int(facts[1])
        members = len(self.sim.running)
        return Phase(
            end - start, messages / members, sent.total() / members, cpu / members, max(sent.values(), default=0)
        )

    async def check(self) -> None:
        """Raise `RuntimeError` unless the store has all its keys and replicas."""
        store = self.sim["m0"].store
        status, found = await store.status(), await store("ring").get_many([f"key:{number}" for number in range(KEYS)])
        if len(found) != KEYS or status.under_replicated or status.moving or status.unavailable or status.losses:
            raise RuntimeError(f"the store has {len(found)} of {KEYS} keys: {status}")


class Listener(GenServer):
    """Subscribes to a topic for as long as its node runs."""

    def __init__(self, topic: str) -> None:
        self._topic = topic

    async def init(self) -> None:
        """Begin to listen."""
        self.create_task(self._listen())

    async def _listen(self) -> None:
        async with self.node.topic(self._topic).subscribe() as messages:
            async for _ in messages:
                pass


async def measure(size: int) -> Result:
    """Take a ring through all phases."""
    ring = Ring(size)
    async with ring.sim:
        phases = {"cold start": await ring.measure(ring.cold_start)}
        replicas, leaders = zip(*ring.holdings(), strict=True)
        for name, action in (
            ("idle", ring.idle),
            ("each member uses each feature", ring.use),
            ("a join", ring.join),
            ("a power failure", ring.crash),
            ("removing the failed member", ring.remove),
            (f"restarting {RESTARTED} in turn", ring.restart),
        ):
            phases[name] = await ring.measure(action)
            print(f"{size} members, {name}: {phases[name]}", file=sys.stderr)
        await ring.check()
        result = Result(phases, ring.false_verdicts, ring.failures, list(replicas), list(leaders))
        for node in ring.sim.running:  # leaving in turn would take longer than everything else
            ring.sim.crash(node.id.name)
    return result


def table(results: dict[int, Result]) -> str:
    """Return a table of the phases, and a table of the verdicts and partitions."""

    def cells(phase: Phase) -> list[str]:
        figures = phase.messages, phase.size / 1000, phase.busiest / 1000, phase.cpu * 1000
        return [f"{phase.seconds:.1f}", *map(report.figure, figures)]

    def spread(counts: list[int]) -> str:
        return f"{min(counts)} to {max(counts)}, mean {sum(counts) / len(counts):.1f}"

    phases = report.markdown(
        (
            "phase",
            "settled after, s",
            "messages per member",
            "kB per member",
            "kB of the busiest",
            "CPU per member, ms",
        ),
        (
            [f"{name}, {size} members", *cells(result.phases[name])]
            for name in next(iter(results.values())).phases
            for size, result in results.items()
        ),
    )
    rings = report.markdown(
        ("members", 'false "down" verdicts', "failed operations", "replicas per member", "partitions led per member"),
        (
            [
                str(size),
                str(result.false_verdicts),
                str(result.failures),
                spread(result.replicas),
                spread(result.leaders),
            ]
            for size, result in results.items()
        ),
    )
    return f"{phases}\n\n{rings}"


def main() -> None:
    """Read the arguments and print the table."""
    parser = report.parser(__doc__)
    parser.add_argument("members", type=int, nargs="*", default=[16, 256])
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if min(options.members) < RESTARTED + 2:
        parser.error(f"a ring needs at least {RESTARTED + 2} members")
    gc.set_threshold(100_000)  # or the collector spends much of the time on the connections of the mesh
    logging.basicConfig(level=logging.ERROR)
    results = {size: simulate(measure, size, seed=options.seed) for size in options.members}
    report.publish("large-ring", table(results), options)


if __name__ == "__main__":
    main()
