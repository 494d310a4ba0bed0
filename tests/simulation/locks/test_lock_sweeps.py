"""Voters delete free registers while others use them, messages are lost or late, and voters lose their disks."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

from clusterkit.services.locks.session import FAILURES
from clusterkit.services.locks.sweeper import Sweeper
from clusterkit.services.locks.voter_file import VoterFile
from clusterkit.services.locks.voting import Floor
from tests.simulation.locks.lock_histories import Channel, DriftingLoop
from tests.simulation.locks.lock_mistakes import Mistake
from tests.simulation.locks.lock_voters import NAMES, Voters
from tests.support.lock_checker import RecordingRegisters, find_nonlinearizable
from tests.support.marks import with_long
from tests.support.plants import Plants
from tests.support.seeds import violations_by_seed

pytestmark = pytest.mark.quick

KEYS = ("k", "l", "m")
SECONDS = 10


async def play(loop, accesses):
    voters, ticks = Voters(loop), count()
    chance, world = random.Random(loop.seed), SimpleNamespace(faults=Counter())

    async def repeat(pause, step):
        while True:
            await asyncio.sleep(chance.uniform(0, pause))
            with suppress(*FAILURES):
                async with asyncio.timeout(0.5):
                    await step()

    async def use(registers, known):
        key = chance.choice(KEYS)
        if key not in known or chance.random() < 0.5:
            known[key] = await registers.read(key)
        for value in (b"%d" % next(ticks), None):
            _, known[key] = await registers.change(key, known[key], value, durable=True)

    async def sweep(name, sweeper):
        await sweeper.sweep(voters._files[name].free(10))

    async def restart():
        while True:
            await asyncio.sleep(chance.uniform(2, 6))
            await voters._restart(chance.choice(NAMES), world)

    proposers, work = [], [restart()]
    for name in NAMES:
        channel = Channel(loop, chance)
        registers = voters.registers(name, channel, set(), chance.sample(NAMES, 3))
        proposers.append(RecordingRegisters(registers, name, partial(next, ticks), accesses.append))
        sweeper = Sweeper(name, NAMES, lambda *request, via=channel: via.send(partial(voters._serve, *request)))
        work += [repeat(0.6, partial(use, proposers[-1], {})), repeat(0.6, partial(sweep, name, sweeper))]
    tasks = [loop.create_task(job) for job in work]
    await asyncio.sleep(SECONDS)
    assert not any(task.done() for task in tasks)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    for proposer in proposers:
        await proposer.aclose()
    floor = max(file._floor().version for file in voters._files.values())
    await voters.aclose()
    return floor


def history(seed):
    loop, accesses = DriftingLoop(seed), []
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        floor = runner.run(play(loop, accesses))
    return list(find_nonlinearizable(accesses, deletes=True)), floor


def faults(seed):
    return history(seed)[0]


def test_registers_stay_linearizable_while_they_are_deleted() -> None:
    found, floors = zip(*map(history, range(3)), strict=True)
    assert not any(found)
    assert max(floors) > 0, "nothing was deleted"


@pytest.mark.long
@pytest.mark.repeats("test_registers_stay_linearizable_while_they_are_deleted")
@pytest.mark.timeout(3_600)
def test_registers_stay_linearizable_while_they_are_deleted_for_many_seeds() -> None:
    assert violations_by_seed(range(1_000), faults) == {}


MISTAKES = {
    "forget the version": (Floor.covering, "max(self.version, slot.seen.version)", "0"),
    "forget the promise": (Floor.fill, "Slot(self.promised)", "Slot()"),
    "take a floor for chosen": (Floor.fill, "Ballot(0, 0, voter)", "Ballot()"),
    "delete with a majority": (Sweeper._ask_all, "len(slots) == len(self._voters)", "len(slots) > 1"),
    "delete a later state": (VoterFile.forget, "slot.accepted == ballot and ", ""),
}


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize("name", with_long(MISTAKES, MISTAKES.keys() - {"forget the version"}))
def test_each_mistake_is_found(name: str, plants: Plants) -> None:
    Mistake(*MISTAKES[name], "", Voters).plant(plants)
    plants.find("not linearizable", faults, range(300))
