"""Several rings that each have a store meet: they end up with one store that has every key."""

import asyncio
import logging

import pytest

from clusterkit import Config, StoreDataLoss
from clusterkit.runtime import now, rng
from clusterkit.testing import Conditions, SimCluster, simulate
from tests.simulation.store.store_rules import disks_for, member_of, unfinished


async def rings_meet():
    chance, losses = rng("rings"), []
    names = "abcdefg"[: chance.randint(2, 7)]
    latency = chance.choice((0.0005, 0.02))
    conditions = Conditions(latency, chance.choice((0, latency)))
    with disks_for(chance.choice((names, "", names[1::2]))):
        async with SimCluster((), config=Config(watchdog=None), conditions=conditions) as sim:
            founders = []
            for name in names:
                is_founder = not founders or chance.random() < 0.6
                node = await sim.start(name, seeds=[] if is_founder else founders[-1:])
                node.on(StoreDataLoss, losses.append)
                if is_founder:
                    founders.append(name)
                    for key in (f"of {name}", "shared"):
                        await sim.run(name, node.store("carts").put(key, name))
            await asyncio.sleep(chance.random())
            for name in founders[1:]:
                await sim.run(name, sim[name].ring.meet(sim.address("a")))
            deadline = now() + 15
            while (left := [*unfinished(sim)]) or len({member_of(node).presence.hint[0] for node in sim.running}) > 1:
                assert now() < deadline, left
                await asyncio.sleep(0.2)
            store = sim[names[-1]].store("carts")
            assert [key async for key, _ in store.items()] == [*(f"of {name}" for name in founders), "shared"]
            shared = await store.item("shared")
            assert [shared.value, *shared.siblings] == founders[::-1]
            assert losses == []
            await asyncio.sleep(3)
            causes = {loss.cause for loss in (await sim["a"].store.status()).losses}
            assert causes == ({"merge"} if founders[1:] else set())


@pytest.fixture(autouse=True)
def no_other_errors(caplog):
    yield
    errors = [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.ERROR]
    assert [error for error in errors if "are merged" not in error] == []


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_rings_that_meet_keep_all_keys(seed):
    simulate(rings_meet, seed=seed)


@pytest.mark.long
@pytest.mark.repeats("test_rings_that_meet_keep_all_keys")
@pytest.mark.timeout(1800)
def test_rings_that_meet_keep_all_keys_for_hundreds_of_seeds():
    for seed in range(200):
        simulate(rings_meet, seed=seed)
