"""Shards in races and faults that the law draws too rarely. Each test must also find the planted bugs in `FINDERS`."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from clusterkit import CallError, CallTimeout, ClusterError
from clusterkit.testing import simulate
from tests.simulation.shards.lists import TABLE, Lists
from tests.simulation.shards.lists_bugs import BUGS, plant
from tests.simulation.shards.lists_cluster import Cluster, Setting
from tests.simulation.shards.shards_law import Trial, run_trial, scaled_down
from tests.support.plants import failed_assertion

KEYS = [f"key{number}" for number in range(20)]


@asynccontextmanager
async def three_members(**options) -> AsyncIterator[tuple[Cluster, str, str]]:
    """Yield a cluster whose rows `KEYS` are ``[0]`` and in one partition, with their owner and another member."""
    setting = Setting(size=3, slots=1, **options)
    cluster = Cluster(setting, random.Random(0))
    with scaled_down(setting):
        async with cluster.running():
            await asyncio.gather(*(cluster.handles["m0"].call(Lists.append, key, 0) for key in KEYS))
            owner, other, _ = await cluster.handles["m0"].holders("key0")
            yield cluster, owner, other


async def all_rows(table) -> dict[str, list[int]]:
    return {key: numbers for rows, _ in await table.call_all(Lists.scan) for key, numbers in rows.items()}


async def see(table, way: str) -> list[int]:
    """Return the row ``key0`` as a result, in the error of a handler, or from a scan."""
    if way == "result":
        return await table.call(Lists.read, "key0")
    if way == "scan":
        return (await all_rows(table))["key0"]
    try:
        await table.call(Lists.append_and_raise, "key0", -1)
    except ClusterError:
        raise
    except ValueError as error:
        return [int(word) for word in str(error).split()]
    raise AssertionError("the handler's error has not reached its caller")


@pytest.mark.simulation
async def test_calls_that_build_on_a_refused_change_run_again_on_the_other_write():
    async with three_members() as (cluster, owner, other):
        table = cluster.handles[owner]
        first = asyncio.create_task(table.call(Lists.append, "key0", 2, 1))
        second = asyncio.create_task(table.call(Lists.append, "key0", 3))
        await asyncio.sleep(0.5)
        await cluster.sim[other].store(TABLE).put("key0", [0, 1])

        answers = sorted(await asyncio.gather(first, second), key=len)
        stored = await cluster.sim[other].store(TABLE).get("key0")
        assert stored in ([0, 1, 2, 3], [0, 1, 3, 2]), "a write is lost"
        assert answers == [stored[:3], stored]


@pytest.mark.simulation
@pytest.mark.parametrize("way", ["result", "error", "scan"])
@pytest.mark.parametrize("earlier_call", ["reads", "writes"])
async def test_a_call_does_not_answer_from_the_old_row_of_an_earlier_call(earlier_call, way):
    async with three_members() as (cluster, owner, other):
        table = cluster.handles[owner]
        if earlier_call == "reads":
            earlier = asyncio.create_task(table.call(Lists.read, "key0", 1))
        else:
            earlier = asyncio.create_task(table.call(Lists.append, "key0", 2, 1))
        await asyncio.sleep(0.5)
        await cluster.sim[other].store(TABLE).put("key0", [0, 1])

        seen, _ = await asyncio.gather(see(table, way), earlier)
        assert seen[:2] == [0, 1], "the answer is old"


@pytest.mark.simulation
@pytest.mark.parametrize("way", ["result", "error", "scan"])
async def test_an_owner_that_was_replaced_while_it_hung_gives_no_answer(way):
    async with three_members() as (cluster, owner, other):
        sim = cluster.sim
        sim.pause(owner)
        sim.partition(owner)
        await asyncio.sleep(15)
        assert await cluster.handles[other].call(Lists.append, "key0", 1) == [0, 1]

        late = asyncio.gather(sim.run(owner, see(cluster.handles[owner], way)), return_exceptions=True)
        await asyncio.sleep(0.01)
        sim.resume(owner)
        [outcome] = await late
        assert isinstance(outcome, ClusterError), "the answer is old"


@pytest.mark.simulation
async def test_a_scan_does_not_show_a_write_that_no_quorum_has():
    async with three_members() as (cluster, owner, _):
        table = cluster.handles[owner]
        cluster.sim.partition(owner)
        write = asyncio.create_task(cluster.sim[owner].store(TABLE).put("key0", [0, 1]))
        await asyncio.sleep(0.01)

        outcomes = await asyncio.gather(write, all_rows(table), return_exceptions=True)
        assert all(isinstance(outcome, ClusterError) for outcome in outcomes), "the answer is not confirmed"


@pytest.mark.simulation
async def test_a_call_whose_answer_is_lost_with_its_owner_is_not_repeated():
    async with three_members() as (cluster, owner, other):
        table = cluster.handles[other].with_(timeout=60)
        await table.call(Lists.read, "key0")  # so that it knows the owner
        cluster.sim.cut(owner, other)
        appending = asyncio.gather(table.call(Lists.append, "key0", 1), return_exceptions=True)
        await asyncio.sleep(0.5)
        cluster.sim.crash(owner, reset=True)

        [outcome] = await appending
        assert await table.call(Lists.read, "key0") == [0, 1], "a row has changed twice"
        assert isinstance(outcome, CallError)
        assert outcome.executed == "maybe"


@pytest.mark.simulation
async def test_a_scan_runs_again_only_on_the_row_that_was_changed_elsewhere():
    async with three_members() as (cluster, owner, other):
        table = cluster.handles[owner]
        appending = asyncio.create_task(table.call_all(Lists.append_to_all, KEYS, 2, 1))
        await asyncio.sleep(0.5)
        await cluster.sim[other].store(TABLE).put("key0", [0, 1])
        await appending

        expected = {key: [0, 2] for key in KEYS} | {"key0": [0, 1, 2]}
        assert await all_rows(table) == expected, "a row has changed twice"


@pytest.mark.simulation
async def test_a_scan_does_not_conflict_with_the_calls_of_its_own_member():
    async with three_members() as (cluster, owner, _):
        table = cluster.handles[owner]
        scanning = asyncio.gather(table.call_all(Lists.append_and_count, 2), return_exceptions=True)
        await asyncio.sleep(0.001)  # it has read its rows, and waits for a quorum to confirm them
        assert await table.call(Lists.append, "key0", 1) == [0, 1]

        assert await scanning == [[len(KEYS)]], "the scan has failed"
        assert await table.call(Lists.read, "key0") == [0, 1, 2]


@pytest.mark.simulation
async def test_a_scan_that_has_timed_out_leaves_no_old_rows_for_later_scans():
    async with three_members() as (cluster, owner, other):
        table = cluster.handles[owner]
        late = asyncio.gather(table.with_(timeout=0.5).call_all(Lists.count), return_exceptions=True)
        await asyncio.sleep(0.001)
        await table.call(Lists.read, "key0", 1)
        [error] = await late  # its traceback refers to the scan
        assert isinstance(error, CallTimeout)

        await table.call(Lists.append, "key0", 1)
        await cluster.sim[other].store(TABLE).put("key0", [0, 1, 2])
        assert await table.call_all(Lists.append_and_count, 3) == [len(KEYS)]


@pytest.mark.simulation
async def test_a_scan_away_from_the_leader_has_each_row_in_one_of_its_runs():
    async with three_members(batch_keys=3) as (cluster, owner, other):
        cluster.sim[owner].ring.set_ready(False)
        await cluster.sim.settle()

        runs = await cluster.handles[other].call_all(Lists.scan)
        assert sorted(key for rows, _ in runs for key in rows) == sorted(KEYS), "a row is missing or repeated"
        assert len(runs) > 3


@pytest.mark.simulation
async def test_a_former_leader_scans_the_rows_that_it_still_owns():
    async with three_members() as (cluster, owner, _):
        sim = cluster.sim
        await cluster.handles[owner].holders("key0")  # it finds itself as the leader
        others = [name for name in cluster.members if name != owner]
        for name in others:
            sim[name].ring.set_ready(False)
            await sim[owner].ring.update(name, weight=50)
        await asyncio.sleep(20)

        assert sum(await cluster.handles[others[0]].call_all(Lists.count)) == len(KEYS)


@pytest.mark.simulation
async def test_a_change_in_place_counts_although_the_length_stays():
    async with three_members() as (cluster, owner, _):
        await cluster.handles[owner].call(Lists.replace_last, "key0", 1)
        assert await cluster.handles[owner].call(Lists.read, "key0") == [1], "a write is lost"


@pytest.mark.simulation
async def test_a_member_takes_no_calls_once_it_begins_to_leave():
    async with three_members() as (cluster, owner, other):
        ring, table = cluster.sim[owner].ring, cluster.handles[other].with_(timeout=20)
        slow = asyncio.create_task(table.call(Lists.read, "key1", 3))  # the member must finish this call first
        await asyncio.sleep(0.1)
        leaving = asyncio.create_task(cluster.sim.run(owner, ring.leave()))
        await asyncio.sleep(0.1)

        member = await table.call(Lists.member, "key0")
        was_quick = not slow.done()
        await asyncio.gather(slow, leaving)
        assert member != owner, "the leaving member has taken a call"
        assert was_quick, "the leaving member has taken a call"


@pytest.mark.simulation
async def test_a_member_that_restarts_without_seeds_finds_the_rows_of_its_ring():
    async with three_members() as (cluster, _, _):
        cluster.sim.crash("m0", reset=True)
        await asyncio.sleep(10)
        node = await cluster.sim.start("m0", seeds=[])
        assert await node.shards(cluster.cls, TABLE).call(Lists.read, "key0") == [0], "a write is lost"


async def stop_four_while_one_joins(trial: Trial) -> None:
    async def deploy() -> None:
        for event, name in [("stop", "m1"), ("stop", "m2"), ("join", None), ("stop", "m3"), ("stop", "m4")]:
            await trial.cluster.pause(0.1)
            await trial.cluster.happen(event, name)

    async def append_to_all() -> None:
        for _ in range(10):
            await trial.callers.append_to_all("m0")

    async def both() -> None:
        await asyncio.gather(deploy(), append_to_all())

    await trial.under_load(both(), longest_pause=0.05)
    assert trial.callers.errors == []
    await trial.audit()


@pytest.mark.parametrize("has_index", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_no_call_fails_while_four_of_five_members_stop_and_another_joins(seed, has_index):
    # Half of the members run no shard, so the others scan far from the leaders, and the slow links make that long.
    setting = Setting(size=5, slots=16, latency=0.015, jitter=0.02, is_mixed=True, has_index=has_index)
    assert run_trial(setting, stop_four_while_one_joins, seed) == []


LOST, OLD, TWICE = "a write is lost", "the answer is old", "a row has changed twice"
REFUSED_CHANGE = test_calls_that_build_on_a_refused_change_run_again_on_the_other_write
EARLIER_CALL = test_a_call_does_not_answer_from_the_old_row_of_an_earlier_call
CURSOR = test_a_scan_away_from_the_leader_has_each_row_in_one_of_its_runs
FINDERS = {  # for each bug, the message of the assertion that it breaks, and the test
    "a write ignores the version": (LOST, REFUSED_CHANGE),
    "a conflict counts as written": (LOST, REFUSED_CHANGE),
    "a read ignores the version": (OLD, partial(EARLIER_CALL, "reads", "result")),
    "a void draft continues": (LOST, REFUSED_CHANGE),
    "a scan is not confirmed": ("not confirmed", test_a_scan_does_not_show_a_write_that_no_quorum_has),
    "an error is not confirmed": (OLD, partial(EARLIER_CALL, "reads", "error")),
    "a call that may have run is repeated": (TWICE, test_a_call_whose_answer_is_lost_with_its_owner_is_not_repeated),
    "a scan repeats written rows": (TWICE, test_a_scan_runs_again_only_on_the_row_that_was_changed_elsewhere),
    "a leaving member takes calls": ("has taken a call", test_a_member_takes_no_calls_once_it_begins_to_leave),
    "a restart without seeds creates a store": (
        LOST,
        test_a_member_that_restarts_without_seeds_finds_the_rows_of_its_ring,
    ),
    "a change in place is missed": (LOST, test_a_change_in_place_counts_although_the_length_stays),
    "a scan ignores newer drafts": ("has failed", test_a_scan_does_not_conflict_with_the_calls_of_its_own_member),
    "every draft counts as just read": (OLD, partial(EARLIER_CALL, "writes", "result")),
    "a cursor skips a row": ("missing or repeated", CURSOR),
    "a cursor repeats a row": ("missing or repeated", CURSOR),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_fails_its_test(bug, plants):
    message, test = FINDERS[bug]
    plant(plants, bug)
    plants.find(message, lambda _: failed_assertion(simulate, test), [0])
