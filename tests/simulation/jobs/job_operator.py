"""The store's simulated operator, whose members run jobs with steps, children and limits.

All members have disks and none is given up, so nothing excuses a loss. `violations` returns a sentence for each of these
that fails:

- Every job that was accepted ends with the right result, unless it was cancelled. So no parent waits for ever.
- When all members are back, a new job is accepted.
- A step does not run again once it is stored, and all attempts get the same result from it. A sleep does not end early.
- No more jobs run at once, run for one key, or start in a period than their limits allow.
- The descendants of a cancelled job end, although some of them would sleep for days.
- After the jobs are purged, nothing of them is left in the store.
"""

import asyncio
from collections import defaultdict
from contextlib import contextmanager, suppress

import pytest

from clusterkit import ClusterError, Node, current_job, job
from clusterkit.runtime import now, rng
from clusterkit.testing.machine import here
from tests.simulation.store.store_operator import Operator

STUBBORN = {"retries": 1_000, "max_backoff": 1.0, "keep_result": 100_000.0}
AT_ONCE, STARTS, PERIOD = 2, 3, 2.0  # the limits of `limited` and `paced`
ORDERS = 8
TIMEOUT = 240.0  # seconds for all jobs to end once all members are back


class JobOperator(Operator):
    """The operator's run for one seed."""

    def __init__(self, actions=None) -> None:
        super().__init__("disk", actions)
        self.accepted: dict[str, int] = {}  # the width of each order by its id
        self.abandoned: set[str] = set()
        self._luck = rng("jobs")
        self._stored: dict[tuple[str, str], tuple[int, float]] = {}  # the result of each step, and when it was known
        self._active = defaultdict(dict)  # by limit: the machine of each attempt
        self._starts: dict[tuple[str, float], float] = {}
        self._orders = 0
        self._working: set[Node] = set()
        self.order, *self._others = self._define_jobs()

    # -- the jobs

    def _define_jobs(self):
        @job(**STUBBORN, cluster_concurrency=AT_ONCE)
        async def limited(number: int) -> int:
            with self._counted("limited", AT_ONCE):
                await self._step("work")
            return number

        @job(**STUBBORN, concurrency_key="customer")
        async def billed(customer: int) -> int:
            with self._counted(f"customer {customer}", 1):
                await self._work()
            return customer

        @job(**{**STUBBORN, "keep_result": 0.5}, rate_limit=(STARTS, PERIOD))
        async def paced(number: int) -> int:
            self._starts[current_job().id, now()] = now()
            return number

        @job(**STUBBORN)
        async def parcel(number: int) -> int:
            run = current_job()
            return sum(await asyncio.gather(run.call("a", limited, number), run.call("b", billed, number % 2)))

        @job(**STUBBORN)
        async def idle(depth: int) -> None:
            await (current_job().map("deeper", idle, [depth - 1] * 2) if depth else current_job().sleep("days", 1e6))

        @job(**STUBBORN)
        async def order(width: int) -> int:
            run = current_job()
            if not width:
                await run.call("never ends", idle, 1)
            await self._step("charge")
            began = await run.step("began", self._time)
            await run.sleep("cooling-off", 1.0)
            if now() < began + 0.999:
                self.problems.append(f"the sleep of {run.id} ended early")
            total = sum(await run.map("parcels", parcel, range(width)))
            await self._step("charge", "charge#2")
            return total + sum(await run.map("notices", paced, range(width)))

        return order, limited, billed, paced, parcel, idle

    async def _time(self) -> float:
        return now()

    async def _work(self) -> int:
        await asyncio.sleep(self._luck.choice((0.0, 0.3, 1.5)))
        if self._luck.random() < 0.1:
            raise OSError("bad luck")
        return next(self._numbers)

    async def _step(self, name: str, shown: str = "") -> None:
        key, asked = (current_job().id, shown or name), now()

        async def work() -> int:
            if key in self._stored and self._stored[key][1] < asked:
                self.problems.append(f"the stored step {key} ran again")
            return await self._work()

        result = await current_job().step(name, work)
        if self.evidence.is_over:  # the job was purged, and the teardown resumes the attempts of killed members
            return
        if self._stored.setdefault(key, (result, now()))[0] != result:
            self.problems.append(f"the step {key} has two results")

    @contextmanager
    def _counted(self, limit: str, most: int):
        active, run = self._active[limit], current_job()
        active[run] = here()
        if sum(not (machine.halted or other.is_cancelled) for other, machine in active.items()) > most:
            self.problems.append(f"the limit of {limit} was exceeded")
        try:
            yield
        finally:
            del active[run]

    # -- clients

    async def _use(self, node: Node) -> None:
        chance = rng(f"client {node.id}")
        while not (self.evidence.is_over or node.store.backend._is_closing):
            with suppress(ClusterError):
                if node not in self._working:
                    self._working.add(node)
                    node.jobs.work(self.order, *self._others, concurrency=3)
                if self._orders < ORDERS * len(self.evidence.keys) / 4:
                    self._orders += 1
                    await self._place_order(node, chance)
            await asyncio.sleep(3 * chance.random())

    async def _place_order(self, node: Node, chance) -> None:
        """Enqueue an order. Some are cancelled and retried, and those that would never end are cancelled for good."""
        job_id, width = f"order {self._orders}", (1, 0, 3, 2)[self._orders % 4]
        if not width:
            self.abandoned.add(job_id)
        handle = await node.jobs.enqueue(self.order, width, id=job_id)
        self.accepted[job_id] = width
        if width in (0, 3):
            await asyncio.sleep(4 * chance.random())
            self.abandoned.add(job_id)
            await handle.cancel()
            if width:
                await asyncio.sleep(chance.random() ** 2)
                await handle.retry()

    # -- the end

    async def _bring_back(self) -> None:
        self._orders = ORDERS
        await super()._bring_back()
        self.is_crowded = False  # the listings of the check could time out on a flooded link
        await asyncio.sleep(10.0)  # for the clients that are about to cancel or retry
        name = self.chance.choice(self.running)
        await self.sim.run(name, self._check_jobs(self.sim[name]))

    async def _check_jobs(self, node: Node) -> None:
        jobs, deadline = node.jobs, now() + TIMEOUT
        for job_id in sorted(self.abandoned):  # their clients may have died halfway
            with suppress(LookupError):
                await (jobs.handle(job_id).retry() if self.accepted.get(job_id) else jobs.handle(job_id).cancel())
        try:
            await jobs.enqueue(self.order, 1, id="last order")
            self.accepted["last order"] = 1
        except ClusterError as error:
            self.problems.append(f"no job is accepted in calm times: {error!r}")
        while (left := [info.id async for info in jobs.list() if not info.is_finished]) and now() < deadline:
            await asyncio.sleep(2.0)
        self.problems += [f"job {job_id} never ends" for job_id in left]
        ended = {info.id: (info.state, info.result) async for info in jobs.list(self.order)}
        for job_id, width in self.accepted.items():
            expected = ("done", sum(2 * n + n % 2 for n in range(width))) if width else ("cancelled", None)
            if ended.get(job_id) != expected:
                self.problems.append(f"job {job_id} is {ended.get(job_id, 'lost')}, not {expected}")
        starts = sorted(self._starts.values())
        if any(later - start < PERIOD - 0.001 for start, later in zip(starts, starts[STARTS:], strict=False)):
            self.problems.append("the rate limit was exceeded")
        await jobs.purge()
        await asyncio.sleep(5.0)  # a sweep may have begun to delete a family, which the purge then no longer finds
        keys = [key async for key, _ in node.store("clusterkit.jobs").items()]
        self.problems += [f"{key} is left" for key in keys if key.startswith(("job/", "step/"))]


async def a_day_with_jobs(actions=None) -> JobOperator:
    """Run the scenario for one seed."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(
            "clusterkit.services.store.routing.places.PARTITIONS", 5
        )  # moving all 256 would take most of the time
        return await JobOperator(actions).play()
