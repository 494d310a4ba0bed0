"""Actors by key when members join and leave, with one test for each way in which a key moves."""

import asyncio

import pytest

from clusterkit import Config, NoQuorum, NoSuchServer, NotSaved
from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster
from tests.support.carts import Cart, actor_ring, count_actors, key_owned_by
from tests.support.journals import Journal

pytestmark = pytest.mark.simulation(seeds=1)


async def test_members_that_begin_at_the_same_moment_run_one_actor() -> None:
    async with SimCluster("abc", conditions=Conditions(0.005, 0.005)) as sim:
        calls = [node.actors(Cart)[key].add("pear") for node in sim.running for key in "uvwxyz"]
        assert sorted(await asyncio.gather(*calls)) == [1] * 6 + [2] * 6 + [3] * 6
        assert count_actors(sim) == 6


async def test_a_member_that_hosts_no_actors_can_still_call_them() -> None:
    async with actor_ring(Cart, "abz") as sim:
        assert {await sim["z"].actors(Cart)[str(number)].where() for number in range(20)} == {"a", "b"}


@pytest.mark.parametrize("handler", ["add", "add_beside", "add_deferred"])
async def test_an_actor_finishes_its_message_before_it_moves(handler: str) -> None:
    async with actor_ring(Cart, "abcz") as sim:
        carts = sim["z"].actors(Cart)
        key = key_owned_by(carts, "b")
        slow = asyncio.create_task(getattr(carts[key], handler)("pear", 1.5))
        await asyncio.sleep(0.5)
        leaving = asyncio.create_task(sim.stop("b"))
        await asyncio.sleep(0.1)
        assert (await sim["a"].actors(Cart)[key].add("pear"), await slow) == (2, 1)
        await leaving


async def test_a_moving_actor_can_call_another_one_that_moves_too() -> None:
    async with actor_ring(Cart, "abz") as sim:
        carts = sim["z"].actors(Cart)
        one, other = key_owned_by(carts, "b"), key_owned_by(carts, "b", "other")
        await carts[other].add("gift")
        giving = asyncio.create_task(carts[one].add_to(other, 1))
        await asyncio.sleep(0.5)
        await sim.stop("b")
        assert await giving == 2


async def test_casts_and_calls_keep_their_order_through_a_rolling_restart() -> None:
    async def restart() -> None:
        for name in "abc":
            await sim.stop(name)
            await sim.start(name)

    async with actor_ring(Journal, "abcz") as sim:
        journals, keys = sim["z"].actors(Journal), "uvwx"
        await asyncio.gather(*(journals[key].append(0) for key in keys))
        restarting, number = asyncio.create_task(restart()), 1
        while not restarting.done():
            for key in keys:
                await (journals[key].note(number) if number % 20 else journals[key].append(number))
            number += 1
            await asyncio.sleep(0.001)
        await restarting
        assert [await journals[key].read() for key in keys] == [list(range(number))] * len(keys)


async def test_a_call_sent_to_the_wrong_owner_is_redirected(monkeypatch: pytest.MonkeyPatch) -> None:
    async with actor_ring(Cart, "abz") as sim:
        carts = sim["z"].actors(Cart)
        key = key_owned_by(carts, "b")
        monkeypatch.setattr(carts._owners, "find", lambda _: sim["a"].id)
        assert await carts[key].where() == "b"


async def test_a_key_answers_at_once_after_each_of_its_members_was_killed_and_replaced() -> None:
    async with actor_ring(Cart, "abcz") as sim:
        carts = sim["z"].actors(Cart)
        for name in "abcabc":
            cart = carts[key_owned_by(carts, name)]
            pears = await cart.add("pear")
            while not (await sim["z"].store.status()).can_stop:
                await asyncio.sleep(0.5)
            sim.crash(name, reset=True)
            killed = now()
            await asyncio.sleep(0.01)
            assert await cart.add("pear") == pears + 1
            assert now() - killed < 0.5  # virtual time
            await sim.start(name)
            await sim.settle(strict=True)


async def test_the_copy_without_a_majority_ends_with_an_error_that_says_so() -> None:
    async with actor_ring(Cart) as sim:
        key = key_owned_by(sim["a"].actors(Cart), "a")
        inside, outside = (sim[name].actors(Cart)[key] for name in "ab")
        await inside.add("pear")
        sim.partition("a", ["b", "c"])
        for error in await asyncio.gather(inside.add("fig"), inside.read(), return_exceptions=True):
            assert isinstance(error, NotSaved)
            assert "no majority" in str(error)
        await asyncio.sleep(30)
        assert await outside.add("pear") == 2
        with pytest.raises(NoQuorum):
            await inside.read()
        sim.heal()
        await sim.settle(strict=True)
        assert await inside.read() == await outside.read() == {"pear": 2}


@pytest.mark.parametrize("fault", ["pause", "partition"])
async def test_a_member_that_was_away_does_not_answer_from_its_old_copy(fault: str) -> None:
    async with actor_ring(Cart) as sim:
        key = key_owned_by(sim["a"].actors(Cart), "a")
        for node in sim.running:
            await node.actors(Cart)[key].add("pear")
        sim.pause("a") if fault == "pause" else sim.partition("a", ["b", "c"])
        await asyncio.sleep(20)
        await sim["b"].actors(Cart)[key].add("pear")
        sim.resume("a") if fault == "pause" else sim.heal()
        for _ in range(30):
            assert await sim["c"].actors(Cart)[key].read() == {"pear": 4}
            await asyncio.sleep(0.01)
        await sim.settle(strict=True)
        await asyncio.sleep(0.2)
        assert await sim["a"].actors(Cart)[key].read() == {"pear": 4}
        assert count_actors(sim) == 1


@pytest.mark.parametrize("how", ["leave", "remove"])
async def test_a_node_outside_its_ring_starts_no_actor_until_it_rejoins(how: str) -> None:
    async with actor_ring(Cart, "abcd") as sim:
        carts = sim["a"].actors(Cart)
        cart = carts[key_owned_by(carts, "a")]
        await cart.add("pear")
        await (sim["a"].ring.leave() if how == "leave" else sim["b"].ring.remove("a"))
        await asyncio.sleep(1)
        with pytest.raises(NoSuchServer):
            await cart.add("pear")
        await sim["a"].ring.join("simulation", [sim.address("b")])
        assert (await cart.add("pear"), await cart.where()) == (2, "a")


async def test_a_node_that_closes_without_draining_does_not_wait_for_a_handler() -> None:
    async with actor_ring(Cart, "a", Config(drain_timeout=60)) as sim:
        await sim["a"].actors(Cart)["ada"].drop_in("pear", 100)
        await asyncio.sleep(1)
        began = now()
        await sim["a"].aclose(drain=False)
        assert now() - began <= 0.5  # virtual time
