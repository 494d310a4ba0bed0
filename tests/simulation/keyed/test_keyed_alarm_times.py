"""When alarms ring: after downtime, after a wrong clock, after a rollback, and when they are set again."""

import asyncio
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from clusterkit import ConfigError, GenServer, Store, alarm, call
from clusterkit.runtime import now, wall_time
from clusterkit.testing import SimCluster, isolated
from tests.support.carts import actor_ring, count_actors, key_owned_by

pytestmark = pytest.mark.simulation(seed=1)
DAY = 86_400


class Old(GenServer):
    @call
    async def ping(self) -> None:
        pass


def device_class(rung, lasts=0.0):
    class Device(Old):
        @call
        async def set(self, **options: Any) -> None:
            self.set_alarm(self.ring, **options)

        @alarm
        async def ring(self) -> None:
            rung.append((self.key, now()))
            if self.key.startswith("failing"):
                raise OSError("mail is down")
            await asyncio.sleep(1_000 if self.key.startswith("hanging") else lasts)

    return Device


async def come_back_after_a_day(sim, cls, keys, **options):
    """Let one member set an alarm for each key, and another one find them overdue, in that order."""
    devices = sim["a"].actors(cls)
    at = wall_time() + 3_600
    await asyncio.gather(*(devices[key].set(at=at + number) for number, key in enumerate(keys)))
    await sim.stop("a")
    for name in "bc":
        sim.skew(name, DAY)
    return sim["b"].actors(cls, **options)


async def test_overdue_alarms_ring_oldest_first_a_few_at_a_time_and_hold_up_nothing():
    cls, keys = device_class(rung := [], lasts=1.0), [str(number) for number in Random(1).sample(range(999), 40)]
    async with SimCluster("abc") as sim:
        devices = await come_back_after_a_day(sim, cls, keys, max_overdue=4)
        await asyncio.sleep(2.5)
        began = now()
        await devices["punctual"].set(delay=0.2)
        await devices[keys[-1]].ping()
        await asyncio.sleep(15)
        times = dict(rung)
        assert len(rung) == len(times) == 41
        assert (times.pop("punctual") - began < 0.3, times.pop(keys[-1]) - began < 0.3) == (True, True)
        assert max(abs(keys.index(key) - place) for place, key in enumerate(times)) < 4
        assert {round(times[later] - times[earlier]) for earlier, later in zip(keys, keys[4:-1], strict=False)} == {1}


@pytest.mark.parametrize("trouble", ["hanging", "failing", "unreadable"])
async def test_overdue_keys_in_trouble_do_not_stop_the_others(trouble):
    cls, troubled = device_class(rung := []), [f"{trouble} {number}" for number in range(4)]
    async with SimCluster("abc") as sim:
        if trouble == "unreadable":
            for key in troubled:
                await sim["a"].store("clusterkit.actors.Device").put(key, "no snapshot")
                await sim["a"].store("clusterkit.alarms.Device").put(key, None)
        await come_back_after_a_day(sim, cls, [*troubled * (trouble != "unreadable"), "fine"], max_overdue=2)
        await asyncio.sleep(25 if trouble == "hanging" else 2)
        assert "fine" in dict(rung)
        sim.crash("b")


async def test_a_large_backlog_leaves_no_idle_actors_behind(monkeypatch):
    monkeypatch.setattr("clusterkit.services.keyed.holder._MANY", 5)
    cls = device_class(rung := [], lasts=0.1)
    async with SimCluster("abc") as sim:
        devices = await come_back_after_a_day(sim, cls, [str(number) for number in range(30)], max_overdue=2)
        await asyncio.sleep(0.5)
        await devices["29"].ping()
        await asyncio.sleep(5)
        assert (len(rung), count_actors(sim, cls) <= 6) == (30, True)
        assert any(actor.name.startswith("Device['29']") for actor in sim["b"].inspect())


async def test_alarms_that_are_on_time_are_not_limited():
    cls = device_class(rung := [], lasts=4.0)
    async with actor_ring(cls, "a", max_overdue=2, idle_timeout=1) as sim:
        await asyncio.gather(*(sim["a"].actors(cls)[str(number)].set(delay=5) for number in range(20)))
        await asyncio.sleep(5.5)
        assert len(rung) == 20


@pytest.mark.parametrize("idle_timeout", [1, 1_000])
@pytest.mark.parametrize(("period", "ahead"), [(10, DAY + 3), (10, 4), (100, 70)])
async def test_a_repeating_alarm_comes_back_when_a_wrong_clock_is_corrected(idle_timeout, period, ahead):
    cls = device_class(rung := [])
    async with actor_ring(cls, "a", idle_timeout=idle_timeout) as sim:
        devices = sim["a"].actors(cls)
        sim.skew("a", ahead)
        await devices["ada"].set(delay=1, every=period, restart=False)
        await asyncio.sleep(3.2)
        sim.skew("a", 0)
        corrected = now()
        assert (await devices.alarms("ada"))["ring"].at.timestamp() <= wall_time() + period + 0.01
        await asyncio.sleep(3 * period + 2)
        times = [time for _, time in rung[1:]]
        assert times[0] - corrected <= period + 1
        assert {round(later - earlier) for earlier, later in pairwise(times)} == {period}


async def test_the_next_owner_corrects_an_alarm_but_keeps_a_first_delay():
    cls = device_class(rung := [])
    async with actor_ring(cls, "abcz") as sim:
        devices = sim["z"].actors(cls)
        fired, failing, waiting = (key_owned_by(devices, "b", prefix) for prefix in ("fired", "failing", "waiting"))
        sim.skew("b", 1_000)
        for key, delay in ((fired, 0), (failing, 0), (waiting, 100)):
            await devices[key].set(delay=delay, every=10, restart=False)
        await asyncio.sleep(0.5)
        await sim.stop("b")
        rung.clear()
        await asyncio.sleep(11)
        assert set(dict(rung)) == {fired, failing}
        assert (await devices.alarms(waiting))["ring"].at.timestamp() > wall_time() + 1_000


@pytest.mark.parametrize("key", [None, "ada"])
async def test_a_handler_must_say_whether_its_delay_restarts_a_repeating_alarm(key):
    async with isolated(device_class(rung := [])(), key=key) as ref:
        with pytest.raises(ConfigError, match=r"delay=10 .* restart=True .* restart=False"):
            await ref.proxy.set(every=100, delay=10)
        for options in ({"delay": 10, "restart": False}, {}, {"delay": 10, "restart": True}):
            began = now()
            await ref.proxy.set(every=100, **options)
            await asyncio.sleep(3)
        await ref.proxy.set(every=100, delay=50, restart=False)
        await asyncio.sleep(10)
        assert [round(time - began) for _, time in rung] == [10]
        with pytest.raises(ConfigError, match="restart is 'yes'"):
            await ref.proxy.set(every=100, restart="yes")


@pytest.mark.parametrize("key", [None, "ada"])
async def test_init_may_set_a_repeating_alarm_again_with_a_delay(key):
    rung = []

    class Ticking(device_class(rung)):
        async def init(self):
            self.set_alarm(self.ring, delay=1, every=5)

    async with isolated(Ticking(), **({"key": key, "idle_timeout": 1} if key else {})):
        await asyncio.sleep(12)
    assert len(rung) == 3


class PassesOn(Old):
    def handle_info(self, info):
        return super().handle_info(info)


@pytest.mark.parametrize("old", [Old, PassesOn])
async def test_a_version_without_alarm_methods_keeps_an_alarm(old):
    cls = device_class(rung := [])
    async with SimCluster("abcde") as sim:
        await sim["a"].actors(cls)["ada"].set(delay=5)
        await sim.stop("a")
        devices = sim["b"].actors(old, name="Device")
        await asyncio.sleep(10)
        assert (await devices.alarms("ada"))["ring"].failures > 0
        await sim.stop("b")
        devices = sim["c"].actors(cls)
        await asyncio.sleep(10)
        assert (len(rung), await devices.alarms("ada")) == (1, {})


async def test_a_former_owner_does_not_remove_a_key_from_the_index_that_has_a_new_alarm(monkeypatch):
    async with actor_ring(cls := device_class([]), "a") as sim:
        store = sim["a"].actors.routes_to("Device").store
        await sim["a"].actors(cls)["ada"].set(delay=100)
        snapshot, version = await store.read("ada")
        delete = Store.delete

        async def after_the_next_owner(index, key, **options):
            await store.write_in_steps(key, snapshot, await store.version(key), had_alarms=False)
            return await delete(index, key, **options)

        monkeypatch.setattr(Store, "delete", after_the_next_owner)
        await store.write_in_steps("ada", snapshot._replace(alarms={}), version, had_alarms=True)
        assert (await store.read("ada"))[0].alarms == snapshot.alarms
        assert [key async for key in store.keys_with_alarms()] == ["ada"]
