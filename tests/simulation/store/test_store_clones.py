"""Several members that start with copies of one replica file."""

import asyncio
import shutil

import pytest

from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation


def clone(ring, source, *targets):
    """Copy only the replicas, because the other files belong to the name of a node."""
    for target in targets:
        (ring.root / target).mkdir()
        for path in (ring.root / source).glob("store.sqlite*"):
            shutil.copy(path, ring.root / target)


async def image(ring, *targets):
    await ring.form("a")
    await ring.stop("a")
    clone(ring, "a", *targets)


@pytest.mark.parametrize("together", [False, True], ids=["in turn", "together"])
async def test_clones_of_one_image_share_one_store(tmp_path, together):
    async with machines_in(tmp_path) as ring:
        await image(ring, *"bcd")
        names = ring.shuffled("abcd")
        if together:
            await asyncio.gather(*(ring.start(name, seeds=set(names) - {name}) for name in names))
        else:
            await ring.start(*names)
        tickets = [await ring[name].store("tickets").increment("next") for name in names[::-1] * 2]
        assert tickets == list(range(1, 9))
        await asyncio.sleep(8)
        assert len({*map(ring.replica, names)}) == 4
        assert (await ring.read("d"), ring.events) == ({"old"}, [])
        assert (await ring["a"].store.status()).can_stop


@pytest.mark.parametrize("order", ["ab", "ba"])
async def test_an_unused_clone_never_replaces_later_writes_however_often_it_was_started(tmp_path, order):
    async with machines_in(tmp_path) as ring:
        await image(ring, "b")
        for _ in range(4):  # each start begins a later term
            await ring.start("b")
            await asyncio.sleep(1)
            await ring.stop("b")
        await ring.start("a")
        await ring.write("a", "new")
        await ring["a"].store("carts").delete(KEYS[0])
        await ring.stop("a")
        await ring.start(*order)
        await asyncio.sleep(8)
        assert (await ring.read("b"), ring.events) == ({"new", None}, [])


async def test_clones_that_were_both_written_are_merged_and_reported(tmp_path):
    async with machines_in(tmp_path) as ring:
        await image(ring, "b")
        for name in ring.shuffled("ab"):
            await ring.start(name, seeds=())
        for name in "ab":
            await ring[name].store("carts").put_many({f"of {name}": name, KEYS[0]: name})
            await asyncio.sleep(0.1)
        await ring["a"].ring.meet(ring.address("b"))
        await asyncio.sleep(10)
        for name in "ab":
            carts = ring[name].store("carts")
            assert await carts.get_many(["of a", "of b", KEYS[1]]) == {"of a": "a", "of b": "b", KEYS[1]: "old"}
            item = await carts.item(KEYS[0])
            assert (item.value, item.siblings) == ("b", ("a",))
        assert await ring.causes("a") == {"rollback"}


@pytest.mark.slow
@pytest.mark.half_long
@pytest.mark.parametrize("original", ["running", "stopped"])
@pytest.mark.parametrize("is_running", [False, True], ids=["copied while stopped", "copied while running"])
async def test_a_later_clone_of_a_voter_becomes_another_replica(tmp_path, original, is_running):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        replica = ring.replica("b")
        if not is_running:
            await ring.stop("b")
        clone(ring, "b", "x")
        if not is_running:
            await ring.start("b")
        await asyncio.sleep(2)
        await ring.write("a", "new")
        if original == "stopped":
            await ring.stop("b")
        await ring.start("x")
        assert await ring.read("x") == {"new"}
        if original == "stopped":
            await ring.start("b")
        await asyncio.sleep(8)
        assert ring.replica("x") != ring.replica("b") == replica
        async with asyncio.timeout(10):  # replicas may still be moving to the new member
            while not (await ring["x"].store.status()).can_stop:
                await asyncio.sleep(0.5)
        assert ring.events == []


async def test_a_file_that_was_moved_to_another_node_keeps_its_replica_id(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        replica = ring.replica("b")
        await ring.stop("b", "c")
        clone(ring, "b", "x")
        await ring.start("x")
        await ring.write("x", "new")
        assert (ring.replica("x"), ring.events) == (replica, [])
