"""Runs jobs with drawn limits on four members, through drawn faults. `problems_of` returns what breaks these promises:

- No period has more starts than a rate limit allows, and no more jobs run at once than a limit of concurrency allows.
- Every job ends.
- No token of a living worker stays in the record of a limit.
- Every start is counted. If no worker has lost its lease or stopped, nothing else is counted.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from typing import NamedTuple

from clusterkit import ClusterError, current_job, job
from clusterkit.jobs.capability import LazyJobs
from clusterkit.jobs.model.backlog import JobBacklog
from clusterkit.jobs.model.constants import STORE
from clusterkit.jobs.model.records import LIMIT, RATE, WORKER, load_holders, worker_of
from clusterkit.jobs.working.rates import Rates
from clusterkit.runtime import now, rng, wait_for_event
from clusterkit.testing import Conditions, SimCluster
from clusterkit.testing.machine import here

MEMBERS = "abcd"
HOURLY = (10_000, 3_600)  # is never reached, and forgets no start, so its record can be compared with the truth
SHORT_FAULTS = ("pause", "cut", "split")
FAULTS = (*SHORT_FAULTS, "kill", "power failure", "stop")
TIMEOUT = 300.0  # seconds for all jobs to end after the last fault


class Kind(NamedTuple):
    """The limits of one job name."""

    name: str
    rate: tuple[int, float]
    at_once: int | None
    has_key: bool


def draw_kind(chance, name, rate):
    return Kind(name, rate, chance.choice((None, None, 1, 3)), has_key=chance.random() < 0.3)


class Run:
    """The scenario of one seed."""

    def __init__(self, monkeypatch):
        chance = self.chance = rng("limits")
        self.problems = []
        self.kinds = [
            draw_kind(chance, "tight", chance.choice(((1, 0.5), (3, 2.0), (5, 1.0), (8, 5.0)))),
            draw_kind(chance, "hourly", HOURLY),
        ]
        self.is_gentle = chance.random() < 0.4  # every worker keeps its lease
        self._workers = chance.sample(MEMBERS, chance.randint(2, 4))  # the others can only dispatch
        self._slots = chance.choice((1, 3, 10))
        self._starts = defaultdict(list)  # by job name
        self._running = defaultdict(dict)  # by limit: the machine of each attempt
        self._is_sending = asyncio.Event()
        self._functions = [self._define(kind) for kind in self.kinds]

        monkeypatch.setattr(
            "clusterkit.services.store.routing.places.PARTITIONS", 5
        )  # moving 256 would take most of the time
        if chance.random() < 0.5:  # a dispatcher only gives advice, and would hide the mistakes of workers
            monkeypatch.setattr(JobBacklog, "_is_limited", lambda *_: False)
        next_block = Rates.next_block
        monkeypatch.setattr(Rates, "next_block", lambda *args: self._is_sending.set() or next_block(*args))

    # -- the program

    def _define(self, kind):
        limits = {"rate_limit": kind.rate, "cluster_concurrency": kind.at_once}
        if kind.has_key:
            limits["concurrency_key"] = "customer"

        @job(name=kind.name, retries=1_000, backoff=0, **limits)
        async def work(customer: int) -> None:
            self._starts[kind.name].append(now())
            bounds = {kind.name: kind.at_once, f"{kind.name} of customer {customer}": int(kind.has_key)}
            attempt = current_job()
            for limit, most in bounds.items():
                self._enter(limit, most, attempt)
            try:
                await asyncio.sleep(self.chance.choice((0, 0, 0.01, 0.3)))
            finally:
                for limit in bounds:
                    del self._running[limit][attempt]

        return work

    def _enter(self, limit, most, attempt):
        running = self._running[limit]
        running[attempt] = here()
        if most and sum(not (machine.halted or other.is_cancelled) for other, machine in running.items()) > most:
            self.problems.append(f"the limit of {limit} was exceeded")

    async def _app(self, node):
        @job
        async def other() -> None: ...

        node.jobs.work(*(self._functions if node.id.name in self._workers else [other]), concurrency=self._slots)

    # -- faults

    async def _disturb(self, sim):
        """Enqueue jobs, and strike one member while the changes of their limits are on their way."""
        chance, producer = self.chance, self.chance.choice(sim.running)
        for kind in self.kinds:
            arguments = [(chance.randrange(3),) for _ in range(chance.randint(3, 10))]
            with suppress(ClusterError):
                await sim.run(producer.id.name, producer.jobs.enqueue_many(kind.name, arguments))
        for _ in range(chance.randint(1, 3)):
            self._is_sending.clear()
            await wait_for_event(self._is_sending, 0.5)
        await asyncio.sleep(0.02 * chance.random() ** 2)

        dispatcher = LazyJobs.of(producer).get()._dispatchers.ranked[0].name
        victim = chance.choice((dispatcher, chance.choice(MEMBERS)))
        others = [name for name in MEMBERS if name != victim]
        fault = chance.choice(SHORT_FAULTS if self.is_gentle else FAULTS)
        if fault == "pause":
            sim.pause(victim)
        elif fault == "cut":
            sim.cut(*chance.sample((victim, chance.choice(others)), 2))
        elif fault == "split":
            sim.partition(victim, others)
        elif fault == "stop":
            await sim.stop(victim)
        else:
            sim.crash(victim, reset=fault == "kill")
        await asyncio.sleep(chance.choice((0.5, 1.5, 2.5) if self.is_gentle else (0.5, 1.5, 4.0, 14.0)))

        sim.heal()
        if fault == "pause":
            sim.resume(victim)
        elif fault not in SHORT_FAULTS:
            await sim.start(victim)
        await sim.settle()
        await asyncio.sleep(chance.uniform(5, 12))  # the store is in memory, and survives one fault at a time

    async def play(self):
        conditions = Conditions(latency=self.chance.choice((0.001, 0.01)))
        async with SimCluster(MEMBERS, app=self._app, conditions=conditions) as sim:
            for _ in range(3):
                await self._disturb(sim)
            await sim.run("a", self._check(sim["a"]))

    # -- the end

    async def _check(self, node):
        deadline = now() + TIMEOUT
        while (left := [info.id async for info in node.jobs.list() if info.state != "done"]) and now() < deadline:
            await asyncio.sleep(2)
        self.problems += [f"job {job_id} never ends" for job_id in left]
        await asyncio.sleep(12)  # for the leases of dead workers, and for the search for late tokens

        stored = {key: value async for key, value in node.store(STORE).items()}
        records = {key: load_holders(key, value) for key, value in stored.items() if key.startswith((RATE, LIMIT))}
        for key, holders in records.items():
            if any(WORKER + worker_of(token) in stored for token in holders.tokens):
                self.problems.append(f"a token of a living worker stays in {key}")

        for kind in self.kinds:
            starts, (limit, period) = self._starts[kind.name], kind.rate
            if not starts:
                self.problems.append(f"{kind.name} has never started")
            if any(later - first < period - 1e-6 for first, later in zip(starts, starts[limit:], strict=False)):
                self.problems.append(f"the rate of {kind.name} was exceeded")

        started = len(self._starts["hourly"])
        counted = records[RATE + "hourly"].count(0.0) if RATE + "hourly" in records else 0
        if counted < started:
            self.problems.append(f"too few starts were counted: {counted} instead of {started}")
        if counted > started and self.is_gentle:
            self.problems.append(f"too many starts were counted: {counted} instead of {started}")


async def problems_of(monkeypatch):
    """Play the scenario of the simulation's seed."""
    run = Run(monkeypatch)
    await run.play()
    return run.problems
