"""`Config.copies`: what five machines survive, how a running cluster takes the setting, and what the status says.

The suite plays a few seeds of the operator, and ``-m long -k thousand`` plays 1,000.
"""

import asyncio
import io
import logging

import pytest

from clusterkit import Config, ConfigError, GenServer, NoQuorum, alarm, call, job
from clusterkit.node.admin.status.store_health import judge_copies
from clusterkit.node.admin.stores import StoreCommands
from clusterkit.node.settings.node import resolve_settings
from clusterkit.testing import SimCluster, simulate
from tests.simulation.store.store_copies import MODES, a_day_with_more_copies, vary_copies
from tests.simulation.store.store_rules import disks_for, member_of

KEYS = [f"key-{number}" for number in range(16)]
FIVE = Config(copies=5, watchdog=None)
simulation = pytest.mark.simulation(seed=1)


class Bell(GenServer):
    rings: int

    @call
    async def ring_later(self) -> None:
        self.set_alarm(self.ring, delay=12.0)

    @alarm
    async def ring(self) -> None:
        self.rings += 1

    @call
    async def count(self) -> int:
        return self.rings


@job
async def double(number: int) -> int:
    return 2 * number


async def app(node):
    node.actors(Bell)
    node.jobs.work(double)


async def verdict(node):
    return judge_copies(await StoreCommands(node.store, 1 << 20).run("status", "", {}, 5.0))


def sizes_of_sets(sim):
    leaders = [leader for node in sim.running for leader in member_of(node).leaders.values()]
    return {len(voters) for leader in leaders for voters in leader.replica.sets}


@pytest.mark.parametrize("copies", [1, 2, 8, 5.0])
def test_a_number_outside_three_to_seven_is_refused(copies):
    with pytest.raises(ConfigError, match=rf"copies is {copies}.* from 3 to 7"):
        Config(copies=copies)


def test_the_setting_has_a_variable():
    variables = {"CLUSTERKIT_COOKIE": "the cookie of this test", "CLUSTERKIT_COPIES": "5"}
    assert resolve_settings("shop", environ=variables).config.copies == 5
    with pytest.raises(ConfigError, match="from 3 to 7"):
        resolve_settings("shop", environ=variables | {"CLUSTERKIT_COPIES": "9"})


@simulation
async def test_stores_actors_alarms_jobs_and_a_backup_survive_the_loss_of_two_machines():
    with disks_for("abcde"):
        async with SimCluster(5, app=app, config=FIVE) as sim:
            node = sim["e"]
            await node.store("carts").put_many(dict.fromkeys(KEYS, 1))
            await asyncio.gather(*(node.actors(Bell)[key].ring_later() for key in KEYS))
            await asyncio.sleep(7)
            assert await verdict(node) == ("ok", "any one member may be stopped; 2 machines or zones may fail now")

            sim.crash("a")
            await asyncio.sleep(4)
            state, text = await verdict(node)
            assert (state, (await node.store.status()).may_fail) == ("warn", 1)
            assert "1 machine or zone may fail now" in text
            sim.crash("b")
            await asyncio.sleep(20)

            assert (await node.store.status()).may_fail == 0
            assert {key: value async for key, value in node.store("carts").items()} == dict.fromkeys(KEYS, 1)
            assert await asyncio.gather(*(node.actors(Bell)[key].count() for key in KEYS)) == [1] * len(KEYS)
            handles = [await node.jobs.enqueue(double, number) for number in range(4)]
            assert [await handle.result(timeout=10) for handle in handles] == [0, 2, 4, 6]
            assert (await node.store.export(io.BytesIO())).keys >= len(KEYS)


@simulation
async def test_one_member_with_the_setting_raises_the_replicas_of_all_leaders():
    async with SimCluster(4, config=Config(watchdog=None)) as sim:
        await sim["a"].store("carts").put_many(dict.fromkeys(KEYS[:4], 1))
        vary_copies(sim, lambda _: 5)
        await sim.start("e")
        await asyncio.sleep(7)
        assert sizes_of_sets(sim) == {5}


@pytest.mark.slow
@simulation
@pytest.mark.parametrize("disks", ["abcde", ""])
async def test_a_rolling_restart_adds_the_replicas_and_drops_them_again(disks):
    with disks_for(disks):
        async with SimCluster(5) as sim:
            await sim["a"].store("carts").put_many(dict.fromkeys(KEYS, 0))
            sim._config, wanted = Config(watchdog=None), {}
            vary_copies(sim, wanted.get)
            for turn, (copies, may_fail) in enumerate([(5, 2), (3, None)], 1):
                for name in "abcde":
                    wanted[name] = copies
                    await sim.stop(name)
                    await sim.start(name)
                    while not (await sim[name].store.status()).can_stop:
                        await asyncio.sleep(0.5)
                await asyncio.sleep(10)
                assert (sizes_of_sets(sim), (await sim["a"].store.status()).may_fail) == ({copies}, may_fail)
                assert await asyncio.gather(*map(sim["a"].store("carts").increment, KEYS)) == [turn] * len(KEYS)


@simulation
@pytest.mark.parametrize(
    ("zones", "copies", "state", "may_fail"),
    [
        pytest.param("---", 5, "warn", 1, id="too few machines"),
        pytest.param("xyz", 5, "warn", 1, id="too few machines in named zones"),
        pytest.param("xxyyz", 5, "ok", 1, id="five machines in three zones"),
        pytest.param("xxxyz", 5, "warn", 0, id="three machines in one zone"),
        pytest.param("xxx", 3, "ok", None, id="the default in one zone"),
    ],
)
async def test_the_status_warns_if_fewer_may_fail_than_the_setting_asks_for(zones, copies, state, may_fail):
    async with SimCluster(()) as sim:
        for name, zone in zip("abcde", zones, strict=False):
            sim._config = Config(copies=copies, zone=zone.strip("-"), watchdog=None)
            await sim.start(name)
        await sim["a"].store("carts").put(KEYS[0], 1)
        await asyncio.sleep(7)
        assert ((await verdict(sim["a"]))[0], (await sim["a"].store.status()).may_fail) == (state, may_fail)


@simulation
@pytest.mark.parametrize(("copies", "state"), [(3, "any one member may be stopped"), (5, "no machine may fail now")])
async def test_after_two_of_five_have_left_only_three_copies_survive_a_crash(copies, state):
    with disks_for("abcde"):
        async with SimCluster(5, config=Config(copies=copies, watchdog=None)) as sim:
            await sim["a"].store("carts").put(KEYS[0], 1)
            for name in "ed":
                await asyncio.sleep(7)
                await sim.stop(name)
            await asyncio.sleep(7)
            assert (await verdict(sim["a"]))[1].startswith(state)
            sim.crash("c")
            await asyncio.sleep(5)
            [found] = await asyncio.gather(sim["a"].store("carts").get(KEYS[0]), return_exceptions=True)
            assert found == 1 if copies == 3 else isinstance(found, NoQuorum)


def play(seed, caplog):
    caplog.set_level(logging.ERROR)
    operator = simulate(a_day_with_more_copies, MODES[seed % len(MODES)], seed=seed, limit=20_000.0)
    assert operator.violations() == [], (seed, operator.evidence.faults)
    assert [record.getMessage() for record in caplog.records if record.exc_info] == []
    return operator


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 2, 5))])
def test_store_guarantees_hold_while_members_differ_in_their_copies(seed, caplog):
    operator = play(seed, caplog)
    assert operator.resized["grown"]
    assert any(operation.ok for operation in operator.evidence.history)


@pytest.mark.long
@pytest.mark.repeats("test_store_guarantees_hold_while_members_differ_in_their_copies")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, 1000, 250))
def test_store_guarantees_hold_with_more_copies_for_a_thousand_seeds(first, caplog):
    for seed in range(first, first + 250):
        play(seed, caplog)
