"""Runs the guide's transfer job under drawn delays, deploys, reads and crashes, with an operator who retries it.

`violations` returns a sentence for each of these that fails:

- No booking is saved twice, however late the job runs again, and whatever the clocks say within five minutes.
- Only a job that is older than its ``keep`` is stranded. No deploy of an optional field, and no read, strands one.
- An operator can finish a stranded job.
"""

import asyncio
import random
from collections import Counter
from dataclasses import field, make_dataclass
from typing import Any, NamedTuple

import pytest

from clusterkit import GenServer, JobFailed, call, current_job, job
from clusterkit.testing import SimCluster, simulate

DAY, SKEW, ROUNDS = 86_400, 140, 4
NEW_FIELDS = (str | None, {"default": None}), (int, {"default": 3}), (list[str], {"default_factory": list})


class Release(NamedTuple):
    account: Any
    transfer: Any


class History:
    """The run for one seed. The member "a" runs the jobs, and the others hold the accounts."""

    def __init__(self, seed):
        chance = self.chance = random.Random(seed)
        self.keep = chance.choice((3_600, DAY))
        self.has_steps = chance.random() < 0.3
        self.reader_waits = chance.random() < 0.5
        self.fields = [("number", int), ("urgent", bool, False)]
        self.release = self._release()
        self.fails_after = None  # the key after whose booking the job fails
        self.checking = asyncio.Queue()  # the keys whose handlers have begun, and have changed nothing yet
        self.time = 0.0  # by which all clocks have been advanced
        self.problems = []

    def _release(self):
        history, payment_class = self, make_dataclass("Payment", self.fields, module=__name__)

        class Account(GenServer):
            bookings: list[int]

            @call
            async def book(self, payment: payment_class) -> None:
                history.checking.put_nowait(self.key)
                await asyncio.sleep(1)
                self.bookings.append(payment.number)

            @call
            async def undo(self, number: int) -> None:
                self.bookings = [other for other in self.bookings if other != number]

            @call(concurrent=True)
            async def read(self) -> list[int]:
                if history.reader_waits:
                    await asyncio.sleep(0.01)
                return self.bookings

        @job(name="transfer", retries=0)
        async def transfer(number: int) -> None:
            run = current_job()
            accounts = run.node.actors(Account).idempotent(run.id, keep=history.keep).with_(timeout=90)
            for key in "source", "target":
                book = accounts[key].book
                await (run.step(key, book, payment_class(number)) if history.has_steps else book(payment_class(number)))
                if history.fails_after == key:
                    raise OSError("a bug")

        return Release(Account, transfer)

    async def _app(self, node):
        accounts = node.actors(self.release.account, hold=node.id.name != "a")
        if node.id.name == "a":
            self.accounts = accounts.with_(timeout=90, retry=99)
            node.jobs.work(self.release.transfer)

    # -- what happens to a job

    def _set_clocks(self, sim):
        for name in "abc":
            sim.skew(name, self.time + self.chance.uniform(-SKEW, SKEW))

    async def _start(self, sim, name):
        await sim.start(name)
        self._set_clocks(sim)
        await asyncio.sleep(6)

    async def _read_and_crash(self, sim):
        await self.accounts[key := await self.checking.get()].read()
        sim.crash(name := self.accounts.owner(key).name, reset=True)
        await self._start(sim, name)

    async def _deploy(self, sim):
        """Add an optional field, or roll the last one back."""
        if len(self.fields) > 2 and self.chance.random() < 0.3:
            self.fields.pop()
        else:
            kind, default = self.chance.choice(NEW_FIELDS)
            self.fields.append((f"field{len(self.fields)}", kind, field(**default)))
        self.release = self._release()
        for name in "bca":
            await sim.stop(name)
            await self._start(sim, name)

    async def _transfer(self, sim, number):
        chance = self.chance
        self.fails_after, self.checking = chance.choice(("source", "source", "target")), asyncio.Queue()
        await sim["a"].jobs.enqueue(self.release.transfer, number, id=str(number))
        if chance.random() < 0.5:
            await self._read_and_crash(sim)

        # The job fails once or twice, and is retried some time after each failure.
        began = self.time
        for failures_left in reversed(range(chance.randint(1, 2))):
            await _error_of(sim, number)
            if chance.random() < 0.3:
                await self._deploy(sim)
            self.time += chance.choice((0, 0, self.keep * 0.7, self.keep + 400, self.keep + 700, 3 * DAY))
            self._set_clocks(sim)
            if not failures_left:
                self.fails_after = None
            await sim["a"].jobs.handle(str(number)).retry()

        if error := await _error_of(sim, number):
            if "repeat_calls" not in error or self.time - began < self.keep:
                self.problems.append(f"transfer {number} is stranded: {error}")
            await self._check(number, is_done=False)
            await self._finish(sim, number)
        await self._check(number, is_done=True)

    async def _finish(self, sim, number):
        """Let all receipts expire, undo the bookings that no step has stored, and let the job repeat its calls."""
        self.time += 2 * DAY
        self._set_clocks(sim)
        handle = sim["a"].jobs.handle(str(number))
        for key in sorted({"source", "target"} - {step.name for step in await handle.steps() if not step.error}):
            await self.accounts[key].undo(number)
        await handle.retry(repeat_calls=True)
        if error := await _error_of(sim, number):
            self.problems.append(f"the operator cannot finish transfer {number}: {error}")

    async def _check(self, number, *, is_done):
        for key in "source", "target":
            times = Counter(await self.accounts[key].read())[number]
            if times > 1 or (is_done and not times):
                self.problems.append(f"transfer {number} is booked {'twice' if times else 'never'} in {key}")

    async def play(self):
        async with SimCluster(3, app=self._app) as sim:
            for number in range(ROUNDS):
                await self._transfer(sim, number)


async def _error_of(sim, number):
    try:
        await sim["a"].jobs.handle(str(number)).result()
    except JobFailed as failure:
        return failure.error
    return ""


def violations(seed):
    history = History(seed)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(
            "clusterkit.services.store.routing.places.PARTITIONS", 5
        )  # moving all 256 would take most of the time
        simulate(history.play, seed=seed)
    return history.problems
