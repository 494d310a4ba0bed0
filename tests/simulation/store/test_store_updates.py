"""`Store.update` on a busy key: all succeed with few calls, and each caller keeps its own outcome."""

import asyncio
import contextvars
from collections import Counter

import pytest

from clusterkit import ConfigError, NoQuorum, StaleToken
from clusterkit.services.store.updates import TURNS
from clusterkit.testing import SimCluster, simulate


def run(scenario, members=3, seed=1):
    async def main():
        async with SimCluster(members) as cluster:
            await cluster["a"].store("s").put("k", 0)
            await scenario(cluster)

    simulate(main, seed=seed)


def add_one(value):
    return value + 1


async def outcomes(*updates):
    return await asyncio.gather(*updates, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize(("members", "spread"), [(3, 0.0), (3, 0.3), (6, 0.0)])
def test_a_thousand_updates_succeed_with_few_calls(members, spread):
    calls = []

    async def update(node, delay):
        await asyncio.sleep(delay)
        return await node.store("s").update("k", lambda value: calls.append(value) or value + 1)

    async def scenario(cluster):
        nodes = cluster.running
        results = await asyncio.gather(*(update(nodes[n % members], spread * n / 1_000) for n in range(1_000)))
        assert sorted(results) == list(range(1, 1_001))
        assert await nodes[0].store("s").get("k") == 1_000
        await asyncio.sleep(0.1)
        assert [item async for item in nodes[0].store(TURNS).items()] == []

    run(scenario, members)
    assert len(calls) < 2_500


def test_a_slow_node_is_not_starved_by_nodes_that_never_pause():
    done = Counter()

    async def keep_updating(node):
        while True:
            await node.store("s").update("k", add_one)
            done[node.id.name] += 1

    async def scenario(cluster):
        backend = cluster["c"].store.backend
        do = backend.do

        async def slow(operation, timeout=None):
            await asyncio.sleep(0.03)
            return await do(operation, timeout)

        await cluster["c"].store("s").get("k")
        backend.do = slow
        rivals = [asyncio.create_task(keep_updating(cluster[name])) for name in "ab"]
        calls = []
        for _ in range(3):
            await cluster["c"].store("s").update("k", lambda value: calls.append(value) or value + 1)
        for rival in rivals:
            rival.cancel()
        await asyncio.wait(rivals)
        assert len(calls) <= 12
        assert done["a"]
        assert done["b"]

    run(scenario)


def test_each_caller_has_its_own_result_error_context_and_object():
    who = contextvars.ContextVar("who")

    def append(names):
        names.append(who.get())
        return names

    def spoil(names):
        names.clear()
        raise KeyError(who.get())

    async def update(node, name, function):
        who.set(name)
        try:
            return await node.store("s").update("list", function)
        except SystemExit as error:
            return error

    def leave(_):
        raise SystemExit

    async def scenario(cluster):
        node = cluster["a"]
        await node.store("s").put("list", [])
        functions = {"w": spoil, "x": append, "y": spoil, "exit": leave, "bad": lambda _: object(), "z": append}
        w, x, y, left, bad, z = await outcomes(*(update(node, *each) for each in functions.items()))
        assert (w.args, x, y.args, z) == (("w",), ["x"], ("y",), ["x", "z"])
        assert isinstance(left, SystemExit)
        assert isinstance(bad, TypeError)
        assert await node.store("s").get("list") == ["x", "z"]

    run(scenario)


def test_a_cancelled_update_is_left_out_and_the_others_succeed():
    async def scenario(cluster):
        store = cluster["a"].store("s")
        first, second, third = (asyncio.create_task(store.update("k", lambda v, n=n: v + n)) for n in (1, 10, 100))
        await asyncio.sleep(0)
        first.cancel()
        assert (await second, await third, first.cancelled()) == (10, 110, True)

    run(scenario)


def test_ttls_and_fences_apply_as_if_the_updates_ran_one_by_one():
    async def scenario(cluster):
        store = cluster["a"].store("s")
        await outcomes(*(store.update("k", add_one, ttl=ttl) for ttl in (10, 500, None)))
        assert 499 < (await store.item("k")).ttl <= 500
        fences = [("lock", 7), ("lock", 6), None, ("lock", 7), ("lock", 6)]
        results = await outcomes(*(store.update("k", add_one, fence=fence) for fence in fences))
        assert [isinstance(result, StaleToken) for result in results] == [False, True, False, False, True]
        assert results[1] is not results[4]
        assert await store.get("k") == 6

    run(scenario)


def test_only_updates_in_an_unconfirmed_write_may_have_been_executed():
    async def scenario(cluster):
        store = cluster["a"].store("s")
        later = []

        def cut_off(value):
            cluster.partition("a", ["b", "c"])
            later.append(asyncio.ensure_future(store.update("k", add_one)))
            return value + 1

        errors = await outcomes(
            store.update("k", cut_off), store.update("k", add_one), store.update("k", lambda _: 1 / 0)
        )
        errors += await outcomes(*later)
        assert all(isinstance(error, NoQuorum) for error in errors)
        assert [error.executed for error in errors] == ["maybe", "maybe", "no", "no"]
        assert not any(error.request for error in errors)

    run(scenario)


def test_another_number_of_copies_is_refused_while_the_store_has_data():
    async def first_item(store):
        return [item async for item in store.items()]

    async def watch(store):
        async with store.watch():
            pass

    async def scenario(cluster):
        store = cluster["b"].store("s", copies=2)
        uses = [
            store.get("k"),
            store.get("k", stale=True),
            store.put("k", 1),
            store.delete("k"),
            store.update("k", add_one),
        ]
        for use in [*uses, first_item(store), watch(store), cluster["c"].store.find("s", 1, 5.0).get("k")]:
            with pytest.raises(ConfigError, match="'s' has its data under copies=3"):
                await use
        await cluster["b"].store("other", copies=2).put("k", 1)
        await cluster["a"].store("s").delete("k")
        await store.put("k", 2)

    run(scenario)


def test_a_store_with_data_under_two_numbers_keeps_both():
    async def scenario(cluster):
        earlier = cluster["a"].store("s", copies=2)
        earlier._check.has_passed = True  # skips the check that would refuse it
        await earlier.put("k", "two")
        assert [await cluster["b"].store("s", copies=copies).get("k") for copies in (2, 3)] == ["two", 0]

    run(scenario)


def test_unavailable_partitions_of_another_number_do_not_fail_an_operation():
    async def scenario(cluster):
        await asyncio.gather(*(cluster["a"].store("single", copies=1).put(str(n), n) for n in range(20)))
        cluster.crash("c")
        store, loop = cluster["b"].store("new"), asyncio.get_running_loop()
        await store.put("k", 1)
        await store.get("k")
        began = loop.time()
        assert await store.get("k") == 1
        assert loop.time() - began < 0.1  # virtual time

    run(scenario)


def test_a_cancelled_update_without_a_quorum_does_not_outlive_its_node():
    async def scenario(cluster):
        cluster.crash("b", reset=True)
        cluster.crash("c", reset=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(cluster["a"].store("s").update("k", lambda value: value + 1), 1.0)
        await cluster.stop("a")
        assert [task.get_name() for task in asyncio.all_tasks() if task.get_name().startswith("updates/")] == []

    run(scenario)
