"""Single things that operators do to a ring, each with the outcome that the store's guide promises."""

import asyncio

import pytest

from clusterkit import Config, NoQuorum
from clusterkit.testing import Conditions, SimCluster
from tests.simulation.store.store_rules import disks_for, member_of

pytestmark = pytest.mark.simulation(seed=1)
KEYS = [f"key {number}" for number in range(20)]
SLOW = Conditions(latency=0.05, jitter=0)


async def fill(sim, name, value, keys=KEYS):
    async def write():
        await asyncio.gather(*(sim[name].store("s").put(key, value) for key in keys))

    await sim.run(name, write())


async def read(sim, name, keys=KEYS):
    """The values, or for a key without a quorum the members that it waits for."""

    async def one(key):
        try:
            return await sim[name].store("s").get(key)
        except NoQuorum as error:
            return set(error.silent)

    async def every():
        return await asyncio.gather(*map(one, keys))

    return await sim.run(name, every())


async def test_a_script_never_takes_the_data_from_the_only_disk():
    with disks_for("a"):
        async with SimCluster("ab") as sim:
            await fill(sim, "b", 1)
            assert sim["b"].store.holding().keys == 0
            await sim.stop("a")
            assert await read(sim, "b") == [{"a"}] * len(KEYS)
            await sim.stop("b")
            await sim.start("a")
            assert await read(sim, "a") == [1] * len(KEYS)


@pytest.mark.slow
async def test_the_last_member_to_leave_is_awaited_for_an_hour():
    with disks_for("abc"):
        async with SimCluster("abc") as sim:
            await fill(sim, "a", 1)
            await sim.stop("a")
            await sim.stop("b")
            await fill(sim, "c", 2)
            await sim.stop("c")
            await sim.start("a")
            await asyncio.sleep(3_500)
            assert all("c" in waiting_for for waiting_for in await read(sim, "a"))
            await sim.start("c")
            assert await read(sim, "a") == [2] * len(KEYS)


@pytest.mark.slow
async def test_members_that_have_just_joined_do_not_found_a_store_when_they_are_cut_off():
    async with SimCluster("abc") as sim:
        await fill(sim, "a", 1)
        await sim.start("d")
        await sim.start("e")
        sim.partition(["a", "b", "c"], ["d", "e"], reset=True)
        await asyncio.sleep(10)
        assert all(found and found <= set("abc") for found in await read(sim, "d", [*KEYS, "never written"]))


async def test_a_removed_member_refuses_even_the_keys_of_which_it_has_the_only_replica():
    async with SimCluster("ab") as sim:
        store = sim["b"].store("s", copies=1)
        await sim.run("b", asyncio.wait([asyncio.ensure_future(store.put(key, 1)) for key in KEYS]))
        assert sim["b"].store.holding().keys
        await sim["a"].ring.remove("b")
        await asyncio.sleep(1)
        for key in KEYS:
            with pytest.raises(NoQuorum, match="removed"):
                await sim.run("b", store.get(key, stale=True))


@pytest.mark.slow
@pytest.mark.parametrize(("drain_timeout", "is_enough"), [(10.0, True), (1.0, False)])
async def test_a_hand_over_has_the_whole_drain_timeout_and_reports_what_is_left(drain_timeout, is_enough, caplog):
    keys = [f"key {number}" for number in range(60)]
    async with SimCluster("a", config=Config(drain_timeout=drain_timeout), conditions=SLOW) as sim:
        await fill(sim, "a", bytes(200_000), keys)
        await sim.start("b")
        began = sim.loop.time()
        await sim.stop("a")
        assert sim.loop.time() - began > drain_timeout / 4  # virtual time
        assert ("without having handed over" not in caplog.text) == is_enough
        await asyncio.sleep(2)
        status = await sim["b"].store.status()
        assert (status.keys == len(keys), not status.losses) == (is_enough, is_enough)


async def test_a_replica_catches_up_while_its_only_key_is_rewritten_without_a_pause():
    async with SimCluster("abc", conditions=SLOW) as sim:
        store = sim["a"].store("s")
        await store.put("hot", b"")

        async def rewrite():
            while True:
                await store.put("hot", bytes(100_000))

        writers = [asyncio.create_task(rewrite()) for _ in range(3)]
        await asyncio.sleep(2)
        await sim.restart(next(name for name in "bc" if not sim[name].store.holding().partitions_led))
        await asyncio.sleep(4)
        status = await store.status()
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
        assert (status.can_stop, status.under_replicated) == (True, 0)


async def test_replicas_go_to_different_zones_and_the_status_says_so():
    async with SimCluster(()) as sim:
        for name, zone in zip("abcdef", "xxyyzz", strict=True):
            sim._config = Config(zone=zone)
            await sim.start(name)
            if name == "d":
                await fill(sim, "a", 1)
                assert not (await sim["a"].store.status()).survives_machine_loss
        await asyncio.sleep(7)
        assert (await sim["a"].store.status()).survives_machine_loss
        assert {peer.zone for peer in member_of(sim["a"]).view.peers.values()} == set("xyz")
        sim.crash("a", reset=True)
        sim.crash("b", reset=True)
        assert await read(sim, "e", [*KEYS, "never written"]) == [*[1] * len(KEYS), None]
