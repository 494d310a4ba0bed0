"""Disks that hang, are slow or are full: one of them harms no other member, and none of them harms the data.

``-m long`` plays 500 seeds of the operator with sick disks, each with three and with five copies.
"""

import asyncio
import logging
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from clusterkit import ClusterError, NoQuorum
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.report import StatusRows
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.testing import SimCluster, simulate
from tests.simulation.store.store_copies import a_day_with_more_copies
from tests.simulation.store.store_operator import an_ordinary_day
from tests.simulation.store.store_rules import CONFIG, disks_for, member_of
from tests.support import idle
from tests.support.plants import failed_assertion

OLD_KEYS = [f"old {number}" for number in range(6)]


@asynccontextmanager
async def cluster(names="abc", copies=3):
    """Yield members with disks and a few keys, so that most partitions do not exist yet."""
    with disks_for(names) as disks:
        async with SimCluster(names, config=replace(CONFIG, copies=copies)) as sim:
            await sim["a"].store("carts").with_(timeout=30).put_many(dict.fromkeys(OLD_KEYS, 0))
            await asyncio.sleep(5)
            try:
                yield sim, disks
            finally:
                for disk in disks.values():
                    disk.heal()


async def failed_writes(sim, keys, timeout, names=None) -> list[str]:
    """Write the keys at once, through one member after another. Return those that have failed."""

    async def has_failed(name, key):
        try:
            await sim.run(name, sim[name].store("carts").with_(timeout=timeout).put(key, 1))
        except ClusterError:
            return True
        return False

    names = names or sim.names
    failed = await asyncio.gather(*(has_failed(names[at % len(names)], key) for at, key in enumerate(keys)))
    return [key for key, is_failed in zip(keys, failed, strict=True) if is_failed]


def new_keys(prefix, count=30):
    return [f"{prefix} {number}" for number in range(count)]


async def listed(node):
    return {key async for key, _ in node.store("carts").items()}


async def report_of(sim, name):
    """Return the problems that a member reports to ``clusterkit status``."""
    rows = StatusRows(sim[name]).report(60.0, Thresholds())
    return [
        f"{problem['what']}: {problem['why']}"
        for row in rows
        if row["name"] == "persistence"
        for problem in row["problems"]
    ]


async def with_hanging_disks(names, copies, hanging, times=1) -> list[str]:
    """Return the keys that cannot be written, although the disks have been hanging for a while."""
    failed = []
    async with cluster(names, copies) as (sim, disks):
        for number in range(times):
            for name in hanging:
                disks[name].hangs = True
            keys = OLD_KEYS + new_keys(f"first {number}")
            await asyncio.gather(failed_writes(sim, keys, 3.0), asyncio.sleep(10))
            keys += new_keys(f"later {number}")
            failed += await failed_writes(sim, keys, 3.0)
            for name in names if not failed else ():
                assert await sim.run(name, listed(sim[name])) >= set(keys)
            await asyncio.sleep(30)
            for name in hanging:
                disks[name].heal()
            await asyncio.sleep(1)
    return failed


@pytest.mark.parametrize(
    ("names", "copies", "hanging"),
    [
        *(("abc", 3, name) for name in "abc"),
        *(pytest.param("abcd", 3, name, marks=pytest.mark.slow) for name in "ad"),
        *(pytest.param("abcde", 5, pair, marks=pytest.mark.slow) for pair in ("ab", "ce", "ad")),
    ],
)
def test_keys_and_listings_work_on_every_member_while_a_minority_of_the_disks_hangs(names, copies, hanging):
    assert simulate(with_hanging_disks, names, copies, hanging, seed=1) == []


def test_a_disk_that_has_hung_before_is_passed_over_again():
    assert simulate(with_hanging_disks, "abc", 3, "c", 2, seed=1) == []


def test_new_keys_fail_if_a_member_with_a_hanging_disk_keeps_its_turn(plants):
    plants.setattr(StoreMember, "is_stalled", False)
    plants.find("later", lambda seed: simulate(with_hanging_disks, "abc", 3, "c", seed=seed), [1])


async def with_slow_disks(latency, timeout) -> int:
    async with cluster() as (sim, disks):
        for disk in disks.values():
            disk.latency = latency
        return sum([len(await failed_writes(sim, new_keys(prefix, 20), timeout)) for prefix in ("first", "later")])


@pytest.mark.parametrize(
    ("latency", "timeout"),
    [
        ((3.5, 3.5), 60.0),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in [((0.5, 6), 60.0), ((2.5, 2.5), 30.0)]),
    ],
)
def test_passing_turns_on_fails_no_more_writes_if_all_disks_are_slow(latency, timeout, monkeypatch):
    def failures():
        return sum(simulate(with_slow_disks, latency, timeout, seed=seed) for seed in range(2))

    with_rule = failures()
    monkeypatch.setattr(StoreMember, "is_stalled", False)
    assert with_rule <= failures()


@pytest.mark.simulation
async def test_only_the_member_with_a_hanging_disk_reports_it_and_only_while_it_hangs(caplog):
    async with cluster() as (sim, disks):
        disks["b"].hangs = True
        await asyncio.gather(failed_writes(sim, OLD_KEYS, 3.0), asyncio.sleep(20))
        assert [name for name in "abc" if "disk" in str(await report_of(sim, name))] == ["b"]
        assert not (await sim["a"].store.status()).can_stop
        [logged] = [record.getMessage() for record in caplog.records if "disk" in record.getMessage()]
        assert disks["b"].replica in logged
        disks["b"].heal()
        await asyncio.sleep(10)
        assert await report_of(sim, "b") == []
        assert (await sim["a"].store.status()).can_stop


@pytest.mark.simulation
async def test_a_full_disk_counts_as_a_missing_replica_until_its_member_is_restarted():
    async with cluster() as (sim, disks):
        disks["c"].is_full = True
        await asyncio.gather(failed_writes(sim, OLD_KEYS, 3.0), asyncio.sleep(10))
        assert await failed_writes(sim, OLD_KEYS + new_keys("new"), 3.0) == []
        status = await sim["a"].store.status()
        assert status.under_replicated == status.partitions
        assert sum(node.store.holding().under_replicated for node in sim.running) >= status.partitions
        disks["c"].heal()
        await sim.stop("c")
        await sim.start("c")
        await asyncio.sleep(20)
        assert (await sim["a"].store.status()).under_replicated == 0


@pytest.mark.simulation
async def test_the_error_for_two_full_disks_names_them_and_does_not_advise_giving_them_up():
    async with cluster() as (sim, disks):
        disks["b"].is_full = disks["c"].is_full = True
        await asyncio.gather(failed_writes(sim, OLD_KEYS, 3.0), asyncio.sleep(10))
        assert member_of(sim["a"]).view.failed == {"b": "b", "c": "c"}
        for node in sim.running:
            with pytest.raises(NoQuorum, match="disk of b, c") as raised:
                await node.store("carts").put(OLD_KEYS[0], 2)
            assert "recover" not in str(raised.value) + node.why_not_ready + member_of(node).refusal


@pytest.mark.simulation
async def test_a_member_that_joins_the_only_one_with_a_full_disk_creates_no_empty_store():
    with disks_for("ab") as disks:
        async with SimCluster("a", config=CONFIG) as sim:
            await sim["a"].store("carts").put("ada", 1)
            disks["a"].is_full = True
            assert await failed_writes(sim, ["bob"], 3.0)
            assert not sim["a"].ready
            await sim.start("b", seeds=["a"])
            with pytest.raises(NoQuorum, match="disk of a"):
                await sim["b"].store("carts").with_(timeout=20).get("ada")
            disks["a"].heal()
            await sim.stop("a")
            await sim.start("a", seeds=["b"])
            assert await sim["b"].store("carts").with_(timeout=20).get("ada") == 1


def play(seed, copies, caplog):
    caplog.set_level(logging.ERROR)
    if copies == 3:
        operator = simulate(lambda: an_ordinary_day("disk", has_sick_disks=True), seed=seed, limit=20_000.0)
    else:
        operator = simulate(a_day_with_more_copies, "five", True, seed=seed, limit=20_000.0)
    assert operator.violations() == [], (seed, operator.evidence.faults)
    assert [record.getMessage() for record in caplog.records if record.exc_info] == []
    return operator


@pytest.mark.parametrize("copies", [3, pytest.param(5, marks=pytest.mark.slow)])
def test_store_guarantees_hold_with_sick_disks(copies, caplog):
    operators = (play(seed, copies, caplog) for seed in range(2, 20))
    operator = next(operator for operator in operators if operator.stalls)  # a disk has held up an election
    assert any(operation.ok for operation in operator.evidence.history)


@pytest.mark.law
@pytest.mark.long
@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize("copies", [3, 5])
def test_store_guarantees_hold_with_sick_disks_for_one_seed(seed, copies, caplog):
    play(seed, copies, caplog)


@pytest.mark.long
@pytest.mark.repeats("test_store_guarantees_hold_with_sick_disks_for_one_seed")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("copies", [3, 5])
@pytest.mark.parametrize("first", [0, 250])
def test_store_guarantees_hold_with_sick_disks_for_hundreds_of_seeds(first, copies, caplog):
    assert sum(play(seed, copies, caplog).stalls for seed in range(first, first + 250))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(caplog, plants):
    idle.no_write_is_accepted(plants)
    plants.find("in calm times", lambda seed: failed_assertion(play, seed, 3, caplog), [0])
