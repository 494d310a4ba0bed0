"""State directories that are restored from snapshots, and healthy ones that must not be taken for such."""

import asyncio

import pytest

from clusterkit import NoQuorum
from tests.simulation.store.state_directories import machines_in

pytestmark = pytest.mark.simulation
snapshots = pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
endings = pytest.mark.parametrize("how", ["stop", "crash"])


async def take_snapshot(ring, name, *, is_running):
    if not is_running:
        await ring.stop(name)
    ring.copy(name, f"{name}.snapshot")
    if not is_running:
        await ring.start(name)
    await asyncio.sleep(2)


async def roll_back_b(ring, how, *, is_running):
    """Leave all members stopped. Only a has the new values, which b acknowledged before it was rolled back."""
    await ring.form("abc")
    await ring.stop("c")
    await take_snapshot(ring, "b", is_running=is_running)
    await ring.write("a", "new")
    if how == "crash" and is_running:
        await asyncio.sleep(1)  # a mark within a run follows its commit
    await ring.stop(*ring.shuffled("ab"), how=how)
    ring.copy("b.snapshot", "b")


@pytest.mark.slow
@pytest.mark.half_long
@snapshots
@endings
async def test_a_rolled_back_member_does_not_vote_once_a_peer_detects_the_rollback(tmp_path, how, is_running):
    async with machines_in(tmp_path) as ring:
        await roll_back_b(ring, how, is_running=is_running)
        await ring.start(*ring.shuffled("ab"))
        with pytest.raises(NoQuorum):
            await ring.read("b")
        await ring.start("c")
        await asyncio.sleep(8)
        assert [await ring.read(name) for name in "abc"] == [{"new"}] * 3
        status = await ring["b"].store.status()
        assert (status.can_stop, status.losses, ring.events) == (True, (), [])


@pytest.mark.parametrize("pause", [0, 0.1, 5])
async def test_a_member_that_is_rolled_back_under_load_acknowledges_nothing(tmp_path, pause):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        await ring.stop("c")
        await take_snapshot(ring, "b", is_running=False)
        await ring.stop("b", how="crash")
        ring.copy("b.snapshot", "b")
        writing = asyncio.create_task(ring.write("a", "new"))
        await asyncio.sleep(pause)
        await ring.start("b")
        with pytest.raises(NoQuorum):
            await writing
        assert ring.events == []


@snapshots
async def test_a_rollback_is_detected_through_what_a_peer_learned_from_a_third_member(tmp_path, is_running):
    async with machines_in(tmp_path) as ring:
        await roll_back_b(ring, "stop", is_running=is_running)
        await ring.start("a", "c")
        await asyncio.sleep(1)
        await ring.stop("a", "c", how="crash")
        await ring.start(*ring.shuffled("bc"))
        with pytest.raises(NoQuorum):
            await ring.read("c")


@pytest.mark.half_long
@snapshots
@endings
@pytest.mark.parametrize("stays", [True, False], ids=["it stays", "it is gone again"])
async def test_a_rollback_that_is_discovered_afterwards_is_a_loss(tmp_path, how, is_running, stays):
    async with machines_in(tmp_path) as ring:
        await roll_back_b(ring, how, is_running=is_running)
        await ring.start(*ring.shuffled("bc"))
        assert await ring.read("c") == {"old"}
        if not stays:
            await ring.stop("b")
        await ring.start("a")
        await asyncio.sleep(8)
        [loss] = (await ring["a"].store.status()).losses
        assert (loss.cause, loss.members) == ("rollback", ("b",))
        assert {event.members for event in ring.events} == {("b",)}
        await ring["c"].store.acknowledge_losses()
        await ring.stop("a")
        await ring.start("a")
        await ring.write("a", "later")
        await asyncio.sleep(3)
        assert await ring.causes("a") == set()


async def test_two_members_that_were_rolled_back_do_not_outvote_the_third(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        for name in "bc":
            await take_snapshot(ring, name, is_running=False)
        await ring.write("a", "new")
        await asyncio.sleep(1)
        await ring.stop("b", "c")
        for name in "bc":
            ring.copy(f"{name}.snapshot", name)
        await ring.start("b", "c")
        await asyncio.sleep(8)
        assert await ring.read("b") == {"new"}
        assert await ring.causes("a") == {"quorum"}


@snapshots
async def test_all_directories_are_restored_from_one_moment(tmp_path, is_running):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        if not is_running:
            await ring.stop(*ring.shuffled("abc"))
        for name in "abc":
            ring.copy(name, f"{name}.snapshot")
        if not is_running:
            await ring.start(*"abc")
        await ring.write("a", "new")
        await ring.stop(*"abc")
        for name in "abc":
            ring.copy(f"{name}.snapshot", name)
        await ring.start(*ring.shuffled("abc"))
        await asyncio.sleep(3)
        assert (await ring.read("b"), await ring.causes("b")) == ({"old"}, set())


@pytest.mark.parametrize("names", ["ab", "abc", pytest.param("abcde", marks=pytest.mark.long)])
async def test_all_directories_are_restored_from_different_moments(tmp_path, names):
    async with machines_in(tmp_path) as ring:
        await ring.form(names)
        for name in names:
            await take_snapshot(ring, name, is_running=False)
        await ring.write("a", "new")
        await ring.stop(*names)
        for name in names:
            ring.copy(f"{name}.snapshot", name)
        await ring.start(*ring.shuffled(names))
        await asyncio.sleep(10)
        assert await ring.read("b") == {"old"}
        await ring.write("a", "later")


async def test_a_member_without_a_disk_notices_that_the_only_disk_was_rolled_back(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("a")
        await ring.start("m", disk=False)
        await take_snapshot(ring, "a", is_running=False)
        await ring.write("m", "new")
        await ring.stop("a")
        ring.copy("a.snapshot", "a")
        await ring.start("a")
        await asyncio.sleep(5)
        assert (await ring.read("m"), await ring.causes("m")) == ({"old"}, {"quorum"})


@pytest.mark.slow
async def test_healthy_members_keep_their_replica_ids_however_they_stop(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        before = [*map(ring.replica, "abc")]
        for number in range(12):
            await ring.write(ring.chance.choice("abc"), number)
            await asyncio.sleep(ring.chance.choice((0, 0.01, 0.6)))
            names = ring.shuffled("abc")[: ring.chance.randint(1, 3)]
            await ring.stop(*names, how=ring.chance.choice(("stop", "crash", "leave")))
            await ring.start(*ring.shuffled(names))
            await asyncio.sleep(2)
        assert await ring.read("a") == {number}
        assert ([*map(ring.replica, "abc")], ring.events) == (before, [])
