"""Calls a drawn actor class (`drawn_actors`) through `Actors.idempotent`, under drawn faults and deploys.

`violations` returns a sentence for each of these that fails:

- The saved marks of a request come from one run, and none is there twice.
- A run that has returned, or has raised after a change, has all its marks saved. Every later answer names that run.
- Once the faults are over, every request gets an answer. No error is of an unexpected kind.
- Repeats do not bring a deleted key back.
"""

import asyncio
import random
from collections import Counter, defaultdict
from contextlib import suppress
from typing import NamedTuple

import pytest

from clusterkit import OperationError, ResultLost
from clusterkit.testing import Conditions, LocalCluster, SimCluster, simulate
from tests.simulation.keyed.drawn_actors import Audit, Fatal, Program, Refused

FAULTS = "crash", "crash", "crash", "pause", "split", "lose_replies", "deploy", "join", "kill", "skew"
ROUNDS, REQUESTS = 3, 18  # each round has one fault


class Request(NamedTuple):
    number: int
    key: str
    method: str
    has_id: bool


class History:
    """The run for one seed. The member "a" makes the calls, and holds no keys unless it is alone."""

    def __init__(self, seed, has_threads=False):
        chance = self.chance = random.Random(seed)
        self.program = Program(chance, has_threads)
        self.has_threads = has_threads
        self.names = "abc" if has_threads else chance.choice(("a", "a", "abc", "abc", "abc", "abcd"))
        self.keys = ["ada", "bob", "eve"][: chance.choice((1, 1, 2, 3))]
        self.other_methods = chance.sample(self.program.base.others, chance.randint(0, 3))
        self.release = 0
        self.requests, self.taken, self.problems = [], [], []
        self.answers = defaultdict(set)  # by request: the runs that have answered it

    async def _app(self, node):
        holds = node.id.name != "a" or self.names == "a"
        actors = node.actors(self.program.class_of(self.release), name="Drawn", hold=holds, **self.program.options)
        if node.id.name == "a":
            self.actors = actors
        if self.program.has("other"):
            node.actors(Audit, hold=holds)

    # -- callers

    async def _send(self, request, timeout, cancel_after=None):
        """Return whether the request has its final answer."""
        program = self.program
        view = self.actors.idempotent(request.number if request.has_id else None).with_(timeout=timeout)
        try:
            run, text = await asyncio.wait_for(getattr(view[request.key], request.method)(request.number), cancel_after)
            assert (len(text), program.request_of[run]) == (program.handlers[request.method].size, request.number)
            self.answers[request].add(run)
        except Refused as error:
            if not program.marks_of[run := error.args[0]]:
                return not program.may_fail and run < self.first_calm_run  # another change has used up the id
            self.answers[request].add(run)
        except ResultLost as error:
            if self.answers[request] and not program.may_fail and error.reason != "too_large":
                self.problems.append(f"{request} was answered, and its result is now lost: {error.reason}")
        except OperationError, Fatal, TimeoutError:
            return False
        except Exception as error:
            self.problems.append(f"{request} raises {error!r}")
        return True

    async def _call(self, requests):
        chance, program = self.chance, self.program
        for _ in range(requests):
            key, method = chance.choice(self.keys), chance.choice(list(program.handlers))
            self.requests.append(request := Request(next(program.numbers), key, method, chance.random() < 0.8))
            for _ in range(4 if request.has_id else 1):
                timeout = program.pace * chance.choice((0.5, 2, 30, 30))
                cancel_after = 0.02 if chance.random() < 0.125 else None
                copies = chance.choice((1, 1, 2)) if request.has_id else 1
                if all(await asyncio.gather(*(self._send(request, timeout, cancel_after) for _ in range(copies)))):
                    break
            if chance.random() < 0.3 and (earlier := chance.choice(self.requests)).has_id:
                await self._send(earlier, 2)
            await asyncio.sleep(program.pace * chance.choice((0, 0, 0.01, 0.3)))

    async def _send_others(self, method):
        times, slowness = (2, 10) if method == "close" else (15, 1)
        for _ in range(times):
            await asyncio.sleep(self.program.pace * slowness * self.chance.choice((0.002, 0.02, 0.1)))
            actors = self.actors.idempotent() if method == "close" else self.actors
            with suppress(OperationError, Fatal):
                answer = await getattr(actors[self.chance.choice(self.keys)], method)()
                if method in ("drain", "grab", "close"):
                    self.taken += answer

    # -- faults

    async def _disturb(self, sim):
        chance = self.chance
        fault = "kill" if self.names == "a" or self.has_threads else chance.choice(FAULTS)
        await asyncio.sleep(chance.uniform(0.01, 0.6))
        owner = self.actors.owner(chance.choice(self.keys))
        name = owner.name if owner and chance.random() < 0.8 else self.names[-1]
        length = chance.uniform(0.5, 8)
        match fault:
            case "kill":
                for _ in range(4):
                    with suppress(OperationError):
                        await self.actors.kill(chance.choice(self.keys))
                    await asyncio.sleep(chance.random() / 3)
            case "crash":
                sim.crash(name, reset=chance.random() < 0.6)
                await self._start_next_release(sim, name, length)
            case "deploy":
                await sim.stop(name)
                await self._start_next_release(sim, name, length)
            case "join":
                await sim.start("e")
                await asyncio.sleep(1)
                await sim.stop("e")
            case "skew":
                sim.skew(name, chance.uniform(-140, 140))
            case "pause":
                sim.pause(name)
                await asyncio.sleep(length)
                sim.resume(name)
            case "lose_replies":
                sim.cut(name, "a")
                await asyncio.sleep(length)
                sim.heal()
            case "split":
                sim.partition([name], [other for other in self.names if other != name], reset=chance.random() < 0.5)
                await asyncio.sleep(length)
                sim.heal()

    async def _start_next_release(self, sim, name, delay):
        self.release += 1
        await asyncio.sleep(delay)
        await sim.start(name)

    # -- the history

    async def play(self):
        if self.has_threads:  # a simulation refuses them
            cluster = LocalCluster(list(self.names), app=self._app)
        else:
            latency = self.chance.choice((0.0005, 0.005))
            cluster = SimCluster(list(self.names), app=self._app, conditions=Conditions(latency, latency))
        async with cluster:
            for _ in range(ROUNDS):
                callers = self.chance.choice((1, 2, 6))
                calls = [self._call(REQUESTS // callers) for _ in range(callers)]
                await asyncio.gather(self._disturb(cluster), *calls, *map(self._send_others, self.other_methods))
                await asyncio.sleep(1 if self.names == "a" else 6 * self.program.pace)
            self.program.may_fail, self.first_calm_run = False, next(self.program.numbers)
            await self._repeat([request for request in self.requests if request.has_id])
            await asyncio.sleep(4)  # tasks and alarms end
            self._check_marks(await self._saved_marks(cluster["a"]))
            if self.program.has("other"):
                self._check_audit(await cluster["a"].actors(Audit)["audit"].read())
            await self._check_deletion()

    async def _repeat(self, requests):
        for request in requests:
            for _ in range(12):
                if await self._send(request, 30):
                    break
            else:
                self.problems.append(f"{request} never gets an answer")
                return

    async def _saved_marks(self, node):
        saved = self.taken.copy()
        for key in self.keys:
            saved += await self.actors.with_(timeout=90, retry=99)[key].read()
        if self.program.has("job"):
            await asyncio.sleep(8)
            saved += [info.args[0] async for info in node.jobs.list()]
        return saved

    def _check_marks(self, saved):
        self.problems += [f"{mark} is saved twice" for mark, times in Counter(saved).items() if times > 1]
        known, runs = {*saved, *self.program.perhaps_taken}, defaultdict(set)
        for mark in saved:
            number, run, _ = map(int, mark.split("/"))
            runs[number].add(run)
        for request in self.requests:
            saving, answering = runs[request.number], self.answers[request]
            if len(saving | answering) > 1:
                self.problems.append(f"{request} took effect twice: saved by {saving}, answered by {answering}")
            if missing := {mark for run in answering for mark in self.program.marks_of[run]} - known:
                self.problems.append(f"{request} was answered, but has lost {sorted(missing)}")

    def _check_audit(self, seen):
        if len(seen) > len(set(seen)) or not self.program.audited <= set(seen):
            self.problems.append(f"the inner calls {sorted(self.program.audited)} are saved as {sorted(seen)}")

    async def _check_deletion(self):
        if self.program.init == "task":  # its changes bring the key back, as the guide says
            return
        for key in self.keys * 2:
            await self.actors.idempotent("last").with_(timeout=90)[key].close()
        await self._repeat([request for request in self.requests if request.has_id][::10])
        if keys := [key async for key in self.actors.keys()]:  # noqa: SIM118 - it is no dict
            self.problems.append(f"the deleted keys {keys} are back")


def violations(seed, has_threads=False):
    history = History(seed, has_threads)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(
            "clusterkit.services.store.routing.places.PARTITIONS", 5
        )  # moving all 256 would take most of the time
        if has_threads:
            asyncio.run(history.play())
        else:
            simulate(history.play, seed=seed)
    return [f"{problem} ({history.program})" for problem in history.problems]
