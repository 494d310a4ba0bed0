"""Members that bring another store into a ring, or take theirs into another ring."""

import asyncio
import logging

import pytest

from clusterkit import NoQuorum, StoreConflict
from clusterkit.node.admin.status.store_health import judge_copies
from clusterkit.node.admin.stores import StoreCommands
from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation


def errors(caplog):
    return " ".join(record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR)


async def status_row(node):
    return judge_copies(await StoreCommands(node.store, 1 << 20).run("status", "", {}, 5.0))


async def rebuild(ring):
    """Replace the cluster of x, y and z by a new one, and then start x with its old disk."""
    await ring.form("xyz")
    await ring.stop(*"xyz")
    await ring.form("abc", "new")
    await ring["a"].store("carts").delete(KEYS[0])
    await ring.start("x")
    await asyncio.sleep(8)


@pytest.mark.slow
async def test_a_member_of_a_former_cluster_is_refused_until_its_file_is_removed(tmp_path, caplog):
    async with machines_in(tmp_path) as ring:
        await rebuild(ring)
        with pytest.raises(NoQuorum, match=r"x is refused.*without y, z"):
            await ring.read("x")
        assert "x is refused" in errors(caplog)
        assert (ring["x"].ready, ring["a"].ready) == (False, True)
        await ring["a"].ring.remove("y", "z")  # this gives them up only for the store of a
        await asyncio.sleep(3)
        await ring.start("d", seeds="x")
        assert await ring.read("a") == await ring.read("d") == {"new", None}
        assert (await ring["a"].store.status()).refused == ("x",)
        assert (await status_row(ring["a"]))[0] == "fail"
        await ring.stop("x")
        (tmp_path / "x" / "store.sqlite").unlink()
        await ring.start("x")
        assert await ring.read("x") == {"new", None}
        await asyncio.sleep(8)
        assert (await status_row(ring["a"]))[0] == "ok"


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["start the others", "recover"])
async def test_a_refused_store_is_merged_when_it_has_a_quorum(tmp_path, remedy):
    async with machines_in(tmp_path) as ring:
        await rebuild(ring)
        if remedy == "recover":
            await ring["x"].store.recover(await ring["x"].store.recovery_plan())
        else:
            await ring.start("y")
        await asyncio.sleep(10)
        item = await ring["x"].store("carts").item(KEYS[1])
        assert (item.value, item.siblings) == ("new", ("old",))
        assert "merge" in await ring.causes("a")
        await ring.start("z")  # its store is a part of this one now
        await asyncio.sleep(3)
        assert await ring.read("z") == {"new", "old"}
        assert (await ring["a"].store.status()).refused == ()


async def two_rings(ring):
    await ring.start("a", "b")
    await ring.start("x", seeds=())
    await ring.start("y", seeds="x")


async def meet(ring):
    await ring["a"].ring.meet(ring.address("x"))
    await asyncio.sleep(8)


async def test_a_merge_fails_the_status_until_it_is_acknowledged(tmp_path, caplog):
    async with machines_in(tmp_path) as ring:
        await two_rings(ring)
        for name in "ax":
            await ring[name].store("carts").put(f"of {name}", name)
        await meet(ring)
        assert "are merged" in errors(caplog)
        await ring.stop(*"abxy")
        await ring.start(*"abxy")
        await asyncio.sleep(3)
        state, text = await status_row(ring["b"])
        assert (state, "were merged" in text) == ("fail", True)
        await ring["y"].store.acknowledge_losses()
        await asyncio.sleep(5)
        assert await ring.causes("a") == set()


async def test_a_merge_with_an_empty_store_is_no_error(tmp_path, caplog):
    async with machines_in(tmp_path) as ring:
        await two_rings(ring)
        await ring.write("a", "old")
        assert await ring.read("x") == {None}
        await meet(ring)
        assert (await ring.read("x"), await ring.causes("x"), errors(caplog)) == ({"old"}, set(), "")


@pytest.mark.slow
@pytest.mark.parametrize("size", [40_000, 1_000_000])
async def test_a_merge_keeps_large_values_as_siblings(tmp_path, size):
    async with machines_in(tmp_path) as ring:
        await two_rings(ring)
        for name in "ax":
            await ring[name].store("carts").put("ada", name * size)
        await meet(ring)
        await ring.stop(*"abxy")
        await ring.start(*"abxy")
        item = await ring["b"].store("carts").item("ada")
        assert (item.value, item.siblings) == ("x" * size, ("a" * size,))
        assert [key async for key, _ in ring["y"].store("carts").items()] == ["ada"]


async def test_a_sibling_that_no_message_can_carry_is_kept_under_a_key_of_its_own(tmp_path):
    async with machines_in(tmp_path, message_limit=1 << 16) as ring:
        conflicts = []
        await two_rings(ring)
        for node in ring.nodes.values():
            node.on(StoreConflict, conflicts.append)
        for name in "ax":
            await ring[name].store("carts").put("ada", name * 50_000)
        await meet(ring)
        assert await ring["b"].store("carts").get("ada") == "x" * 50_000
        [(key, value)] = [pair async for pair in ring["b"].store("conflicts-3").items()]
        assert (key.startswith("carts/ada/"), value) == (True, "a" * 50_000)
        assert {conflict.key for conflict in conflicts} == {"ada"}


@pytest.mark.parametrize("how", ["leave", "crash"])
@pytest.mark.parametrize("name", ["a", "b"], ids=["a former voter", "the last voter"])
async def test_a_mistyped_ring_id_erases_nothing(tmp_path, name, how):
    async with machines_in(tmp_path) as ring:
        await ring.form("ab")
        replica = ring.replica(name)
        await ring.stop("a", "b", how="leave")
        await ring.start(name, ring="shpo")
        await asyncio.sleep(3)
        await ring.stop(name, how=how)
        await ring.start(name)
        await asyncio.sleep(3)
        await ring[name].store.recover(await ring[name].store.recovery_plan())
        assert (await ring.read(name), ring.replica(name)) == ({"old"}, replica)


async def test_a_ring_id_that_is_mistyped_on_all_members_loses_no_write(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        await ring.stop(*"abc", how="leave")
        await ring.start(*ring.shuffled("abc"), ring="shpo")
        await asyncio.sleep(8)
        await ring.write("a", "new")
        await ring.stop(*ring.shuffled("abc"), how="leave")
        await ring.start(*ring.shuffled("abc"))
        await asyncio.sleep(8)
        assert (await ring.read("a"), ring.events) == ({"new"}, [])


async def test_a_member_that_has_left_uses_the_store_of_another_ring_without_a_merge(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("ab")
        await ring.start("x", seeds=(), ring="staging")
        await ring.write("x", "staged")
        await ring["b"].ring.leave()
        await ring["b"].ring.join("staging", [ring.address("x")])
        assert await ring.read("b") == {"staged"}
        await asyncio.sleep(8)
        assert ((await ring["x"].store("carts").item(KEYS[0])).siblings, await ring.causes("x")) == ((), set())
        await ring["b"].ring.leave()
        await ring["b"].ring.join("shop", [ring.address("a")])
        assert await ring.read("b") == {"old"}
