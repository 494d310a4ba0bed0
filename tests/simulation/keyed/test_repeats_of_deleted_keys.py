"""A repeat neither starts the actor of a deleted key, nor deletes anything that a key should keep."""

import asyncio
from itertools import count

import pytest

from clusterkit import GenServer, alarm, call
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)
serials = count(1)


class Meter(GenServer):
    units: int

    @call
    async def add(self, units: int) -> int:
        self.units += units
        return self.units

    @call
    async def remove(self) -> int:
        self.delete_state()
        return self.units


class WithAlarm(Meter):
    async def init(self):
        self.set_alarm(self.tick, every=600)

    @alarm
    async def tick(self): ...


class WithField(Meter):
    serial: int

    async def init(self):
        self.serial = next(serials)

    @call(concurrent=True)
    async def show_serial(self) -> int:
        return self.serial


class WithChosenValue(Meter):
    serial: int

    def __init__(self):
        self.serial = next(serials)


class Polling(Meter):
    async def init(self):
        self.create_task(self._poll())

    async def _poll(self):
        while True:
            await asyncio.sleep(10)
            self.units += 1
            await self.save_state()


@pytest.fixture
async def node():
    async with SimCluster(1) as sim:
        yield sim["a"]


async def with_removed_key(meters):
    await meters.idempotent("add")["m"].add(5)
    await meters.idempotent("remove")["m"].remove()
    return meters


async def saved_keys(meters):
    return [key async for key in meters.keys()]  # noqa: SIM118


@pytest.mark.parametrize("save", ["before", "after"])
@pytest.mark.parametrize("cls", [Meter, WithAlarm, WithField, WithChosenValue])
async def test_repeats_leave_the_key_deleted(node, cls, save):
    meters = await with_removed_key(node.actors(cls, save=save))
    for _ in range(2):
        assert await meters.idempotent("remove")["m"].remove() == 5
        assert await saved_keys(meters) == []
        assert await meters.idempotent("add")["m"].add(5) == 5
        await asyncio.sleep(5)
        assert (await saved_keys(meters), await meters.alarms("m")) == ([], {})


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_repeat_runs_neither_init_nor_terminate(is_remote):
    events = []

    class Greeting(Meter):
        async def init(self):
            events.append("init")

        async def terminate(self, reason):
            events.append("terminate")

    async with SimCluster(2) as sim:
        holder = sim["a"].actors(Greeting, idle_timeout=1)
        meters = await with_removed_key(sim["b"].actors(Greeting, hold=False) if is_remote else holder)
        assert await meters.idempotent("remove")["m"].remove() == 5
        await asyncio.sleep(10)
        assert events == ["init", "terminate"]
        assert (await meters.idempotent("new")["m"].add(1), events[2:]) == (1, ["init"])


async def test_a_repeat_that_is_given_up_leaves_the_key_deleted():
    async with SimCluster(2) as sim:
        sim["a"].actors(WithAlarm, idle_timeout=1)
        meters = await with_removed_key(sim["b"].actors(WithAlarm, hold=False))
        for steps in range(30):
            await asyncio.sleep(10)
            repeat = asyncio.create_task(meters.idempotent("add")["m"].add(5))
            await asyncio.sleep(steps / 10_000)
            repeat.cancel()
        await asyncio.sleep(10)
        assert (await saved_keys(meters), sim["a"].actors.parts_of(WithAlarm).holder.running_keys) == ([], 0)


async def test_a_repeat_starts_a_key_that_was_never_deleted(node):
    meters = node.actors(Polling)
    await meters.idempotent("begin")["m"].add(0)
    await meters.kill("m")
    await meters.idempotent("begin")["m"].add(0)
    await asyncio.sleep(11)
    assert await saved_keys(meters) == ["m"]


async def test_simultaneous_repeats_start_no_actor(node):
    meters, before = await with_removed_key(node.actors(WithField)), next(serials)
    await asyncio.sleep(1)
    assert await asyncio.gather(*(meters.idempotent("add")["m"].add(5) for _ in range(20))) == [5] * 20
    assert (next(serials), await saved_keys(meters)) == (before + 1, [])


@pytest.mark.parametrize("is_unloaded", [False, True])
async def test_a_repeat_keeps_a_key_that_has_been_used_again(node, is_unloaded):
    meters = await with_removed_key(node.actors(WithField, idle_timeout=1))
    await meters["m"].add(7)
    await asyncio.sleep(10 * is_unloaded)
    assert await meters.idempotent("remove")["m"].remove() == 5
    assert await meters["m"].add(0) == 7


@pytest.mark.parametrize("order", [list, reversed])
async def test_a_repeat_keeps_what_a_concurrent_call_has_seen(node, order):
    meters = await with_removed_key(node.actors(WithField))
    answers = await asyncio.gather(*order([meters["m"].show_serial(), meters.idempotent("add")["m"].add(5)]))
    assert [*order(answers)] == [await meters["m"].show_serial(), 5]


async def test_repeats_keep_the_task_and_its_changes_in_a_key_that_was_never_deleted(node):
    meters = node.actors(Polling)
    await meters.idempotent("begin")["m"].add(0)  # it saves only its receipt, as a deletion does
    await meters.kill("m")
    for _ in range(2):
        assert await meters.idempotent("begin")["m"].add(0) == 0
        await asyncio.sleep(22)
    assert await meters["m"].add(0) == 4
