"""A low message limit or a wrong clock on one member harms nothing else."""

import asyncio

import pytest

from clusterkit import Config
from clusterkit.testing import SimCluster
from clusterkit.testing.machine import Machine
from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation

LOW = 1 << 16


def own_keys(node):
    replicas = node.store.backend.service.member.replicas
    return sum(len(replica.entries) for part, replica in replicas.items() if part)


async def test_a_member_with_a_lower_limit_than_the_others_catches_up(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("ab")
        for number in range(30):
            await machines["a"].store("pages").put(KEYS[number % 2], bytes(20_000))
        machines._config = Config(watchdog=None, message_limit=LOW)
        await machines.start("c")
        await asyncio.sleep(15)
        assert (await machines["a"].store.status()).can_stop
        assert own_keys(machines["c"]) == len(KEYS) + 2


@pytest.mark.slow
async def test_long_names_and_keys_fit_the_lowest_limit():
    names = [letter * 40 for letter in "abc"]
    async with SimCluster(names, config=Config(message_limit=LOW)) as sim:
        store = sim[names[0]].store("pages")
        values = {f"{'語' * 300}{number}": number for number in range(800)}
        await store.put_many(values)
        for _ in range(100):
            await store.put(next(iter(values)), 0)
        await asyncio.sleep(6)
        node = await sim.restart(names[2])
        await asyncio.sleep(20)
        assert (await node.store.status()).can_stop
        assert own_keys(node) == len(values)
        assert {key: value async for key, value in node.store("pages").items()} == values
        assert not await node.store.recovery_plan()


@pytest.mark.parametrize("stopped", ["c", pytest.param("abc", marks=pytest.mark.slow)])
async def test_a_member_that_restarts_with_its_clock_ahead_expires_nothing_early(tmp_path, stopped):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        keys = [f"session {number}" for number in range(12)]
        await machines["a"].store("sessions").put_many(dict.fromkeys(keys, 1), ttl=100)
        await asyncio.sleep(1)
        await machines.stop(*stopped)
        await Machine("c", skew=7_200).spawn(machines.start("c"))
        await machines.start(*stopped[:-1])
        await asyncio.sleep(15)
        assert machines["c"].store.holding().keys_led > 2
        items = [await machines["a"].store("sessions").item(key) for key in keys]
        assert all(item.exists and 60 < item.ttl < 90 for item in items)

        await machines.stop("c")  # the correction is on its disk
        await Machine("c", skew=7_200).spawn(machines.start("c"))
        await asyncio.sleep(10)
        assert len(await machines["a"].store("sessions").get_many(keys)) == len(keys)
        await asyncio.sleep(80)
        assert await machines["a"].store("sessions").get_many(keys) == {}
