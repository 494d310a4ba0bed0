"""Members that stay down for minutes. test_ring_store.py plays the seeds of the scenario `members_that_stay_down`."""

import asyncio
import logging

import pytest

from clusterkit import NoQuorum
from clusterkit.node.admin.metrics import Metrics
from clusterkit.services.store.protocol import downtime
from clusterkit.services.store.protocol.placement import CATALOG, View
from clusterkit.testing import SimCluster, simulate
from tests.simulation.store.store_outages import (
    FILLING,
    members_that_stay_down,
    place_in_zones,
    placement,
    watching_moves,
)
from tests.simulation.store.store_rules import CONFIG, broken_promises, disks_for, member_of, unfinished
from tests.simulation.store.test_store_copies import verdict
from tests.support.marks import long

simulation = pytest.mark.simulation(seed=1)


@pytest.fixture(autouse=True)
def few_words(caplog):
    caplog.set_level(logging.CRITICAL, logger="clusterkit")


async def fill(sim, copies=3):
    store = sim["a"].store(f"carts-{copies}", copies=copies)
    await store.put_many(FILLING)
    await asyncio.sleep(10)
    return store


def metric(sim, name):
    return sum(sample[-1] for node in sim.running for sample in Metrics(node).read().get(name, ()))


@simulation
async def test_after_the_repair_the_store_is_healthy_and_the_member_is_still_down():
    async with SimCluster(5, config=CONFIG) as sim:
        await fill(sim)
        sim.crash("d")
        await asyncio.sleep(50)
        assert (await verdict(sim["a"]))[0] == "warn"
        assert metric(sim, "clusterkit_store_under_replicated_partitions")

        await asyncio.sleep(30)
        assert (await verdict(sim["a"]))[0] == "ok"
        assert not metric(sim, "clusterkit_store_under_replicated_partitions")
        assert metric(sim, "clusterkit_member_down") == 4


@simulation
async def test_stores_with_any_number_of_copies_lose_nothing():
    async with SimCluster(6, config=CONFIG) as sim:
        stores = {copies: await fill(sim, copies) for copies in (1, 2, 5)}
        before = placement(sim)
        assert len(before[CATALOG]) == 5
        sim.partition("f")
        await asyncio.sleep(90)
        assert not (await stores[5].status()).under_replicated
        for copies in (1, 2):  # they have no quorum without the member, so nothing may replace it
            with pytest.raises(NoQuorum):
                await stores[copies].get_many(FILLING)

        sim.heal()
        await asyncio.sleep(30)
        assert [await store.get_many(FILLING) for store in stores.values()] == [FILLING] * 3
        assert (placement(sim), [*unfinished(sim)], (await stores[1].status()).losses) == (before, [], ())


@pytest.mark.slow
@simulation
@pytest.mark.parametrize("sides", [("ab", "cde"), ("abc", "defg")], ids=["two and three", "three and four"])
async def test_when_a_long_split_heals_each_replica_moves_back_once(sides):
    small, large = sides
    async with SimCluster(small + large, config=CONFIG) as sim:
        store = await fill(sim)
        before = placement(sim)
        sim.partition([*small], [*large])
        await asyncio.sleep(600)
        with watching_moves() as moves:
            sim.heal()
            await asyncio.sleep(30)
        assert (placement(sim), [*unfinished(sim)], moves.reversed) == (before, [], [])
        assert await store.get_many(FILLING) == FILLING


@simulation
@pytest.mark.parametrize("reset", [False, True], ids=["silent", "with resets"])
async def test_a_broken_link_moves_no_replica(reset):
    async with SimCluster(5, config=CONFIG) as sim:
        await fill(sim)
        with watching_moves() as moves:
            sim.partition("a", "b", reset=reset)
            await asyncio.sleep(200)
        assert not moves.count


@simulation
async def test_a_zone_that_is_down_keeps_its_votes_so_that_another_zone_may_fail_when_it_returns():
    async with SimCluster((), config=CONFIG) as sim:
        place_in_zones(sim, dict(zip("abcdef", "112233", strict=True)))
        for name in "abcdef":
            await sim.start(name)
        store = await fill(sim)
        sim.partition(["e", "f"])
        await asyncio.sleep(120)
        assert (await store.status()).under_replicated
        sim.crash("c")
        sim.crash("d")
        sim.heal()
        await asyncio.sleep(30)
        assert await store.get_many(FILLING) == FILLING


@pytest.mark.slow
@simulation
@pytest.mark.parametrize("keeps_disk", [True, False], ids=["with its disk", "empty"])
async def test_a_member_that_returns_gets_its_share_and_drops_what_was_deleted(keeps_disk):
    with disks_for("abcde") as disks:
        async with SimCluster(5, config=CONFIG) as sim:
            store = await fill(sim)
            before = placement(sim)
            sim.crash("d")
            await asyncio.sleep(330)
            assert not any("d" in names for names in placement(sim).values())
            await asyncio.gather(*map(store.delete, FILLING))

            if not keeps_disk:
                disks["d"].entries, disks["d"].headers, disks["d"].replica = {}, {}, "d/d00000002"
            await sim.start("d")
            await asyncio.sleep(30)
            assert (placement(sim), [*unfinished(sim)]) == (before, [])
            assert not any(replica.entries for part, replica in member_of(sim["d"]).replicas.items() if part)


@pytest.mark.slow
@simulation
@pytest.mark.parametrize("downtime", [20, 330], ids=["before the repair", "after the repair"])
async def test_everything_restarts_while_one_member_stays_away(downtime, tmp_path):
    async with SimCluster(5, config=CONFIG, state_dir=tmp_path) as sim:
        await fill(sim)
        sim.crash("e")
        await asyncio.sleep(downtime)
        for name in "abcd":
            sim.crash(name)
        for name in "abcd":
            await sim.start(name)
        await asyncio.sleep(330)
        sim.crash("d")
        await asyncio.sleep(15)
        assert await sim["a"].store("carts-3").get_many(FILLING) == FILLING


# Each of these takes a rule out, and returns a part of the problem that must be found.


def no_member_is_ever_overdue(plants):
    plants.setattr(View, "is_overdue", lambda *_: False)
    return "a second crash leaves"


def a_reboot_is_too_long(plants):
    plants.setattr(downtime, "IN_MEMORY", 10.0)
    plants.setattr(downtime, "ON_DISK", 60.0)
    return "a short outage has moved"


def a_leader_that_knows_less_wants_the_former_voter_back(plants):
    wanted = View.wanted
    plants.setattr(View, "wanted", lambda view, part, copies, _: wanted(view, part, copies, (tuple(view.peers),)))
    return "to and fro"


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "remove_rule",
    [no_member_is_ever_overdue, long(a_reboot_is_too_long), long(a_leader_that_knows_less_wants_the_former_voter_back)],
)
def test_a_missing_rule_is_caught(remove_rule, plants):
    symptom = remove_rule(plants)
    plants.find(symptom, lambda seed: broken_promises(simulate(members_that_stay_down, seed=seed)), range(40))
