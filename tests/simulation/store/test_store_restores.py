"""The ways to restore a ring's store that docs/operations/backup.md describes.

test_store_rollbacks.py restores snapshots of members that keep their replicas.
"""

import asyncio

import pytest

from clusterkit import NoQuorum
from clusterkit.services.store.replication.identity import IdentityCheck
from tests.simulation.store.state_directories import KEYS, machines_in
from tests.support.marks import long

pytestmark = pytest.mark.simulation


async def copy_in_turn(ring, names):
    for name in names:
        await ring.stop(name, how="leave")
        ring.copy(name, f"{name}.backup")
        await ring.start(name)
        await asyncio.sleep(7)


async def restore(ring, names):
    await ring.stop(*ring.nodes)
    for name in names:
        ring.copy(f"{name}.backup", name)
    await ring.start(*ring.shuffled(names))
    await asyncio.sleep(10)


async def recover(node):
    await node.store.recover(await node.store.recovery_plan())


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("has_marks", [True, False], ids=["recognized", "unrecognized"])
@pytest.mark.parametrize(
    ("names", "restored"), [("ab", "ab"), ("abc", "abc"), long("abc", "b"), long("abcd", "abcd"), ("abcd", "acd")]
)
async def test_a_ring_is_restored_from_directories_copied_one_member_at_a_time(
    tmp_path, monkeypatch, names, restored, has_marks
):
    if not has_marks:  # a stored directory may lack them
        monkeypatch.setattr(IdentityCheck, "_partners", lambda _: {})
    async with machines_in(tmp_path) as ring:
        await ring.form(names)
        await copy_in_turn(ring, names)
        await restore(ring, restored)
        name = restored[0]
        await recover(ring[name])
        found = await ring.read(name)
        if len(names) <= 3:  # a member that leaves keeps its data, because there are too few other disks
            assert found == {"old"}
        await asyncio.sleep(2)
        assert found == {"old"} or "quorum" in await ring.causes(name)
        await ring.write(name, "new")
        assert [await ring.read(name) for name in restored] == [{"new"}] * len(restored)
        assert not await ring[name].store.recovery_plan()


@pytest.mark.slow
async def test_a_ring_is_restored_from_directories_copied_after_all_members_left(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abcd")
        await ring.stop(*"abcd", how="leave")
        for name in "abcd":
            ring.copy(name, f"{name}.backup")
        await ring.start(*"abcd")
        await ring.write("a", "new")
        await restore(ring, "abcd")
        assert (await ring.read("a"), await ring.causes("a")) == ({"old"}, set())


async def test_an_archive_restores_a_ring_whose_directories_are_erased(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        await ring["a"].store.export(tmp_path / "shop.backup")
        await ring.stop(*"abc")
        for name in "abc":
            ring.erase(name)
        await ring.start(*"abc")
        await ring["b"].store.import_(tmp_path / "shop.backup")
        assert (await ring.read("c"), ring.events) == ({"old"}, [])


@pytest.mark.slow
async def test_files_are_moved_away_one_member_at_a_time(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        for name in "abc":
            await ring.stop(name)
            (tmp_path / name / "store.sqlite").unlink()
            await ring.start(name)
            await asyncio.sleep(7)
        assert (await ring.read("c"), ring.events) == ({"old"}, [])


@pytest.mark.slow
@pytest.mark.half_long
@pytest.mark.parametrize("how", ["leave", "stop"])
@pytest.mark.parametrize("way_out", ["directory", "archive"])
async def test_the_only_state_directory_is_taken_away(tmp_path, how, way_out):
    async with machines_in(tmp_path) as ring:
        await ring.start(*"abc", disk=False)
        await ring.write("a", "old")
        await ring.stop("a", how="leave")
        await ring.start("a")
        await asyncio.sleep(7)
        await ring["a"].store.export(tmp_path / "shop.backup")
        await ring.stop("a", how=how)
        await ring.start("a", disk=False)
        await asyncio.sleep(2)
        for name in "ab":
            with pytest.raises(NoQuorum, match=r"a no longer has the state directory.*store recover"):
                await ring[name].store("carts").get(KEYS[0])
            assert "state directory" in ring[name].why_not_ready
        if way_out == "directory":
            await ring.stop("a")
            await ring.start("a")
        else:
            await recover(ring["a"])
            assert (await ring.read("b"), await ring.causes("a")) == ({None}, {"quorum"})
            await ring["a"].store.import_(tmp_path / "shop.backup")
        assert await ring.read("b") == {"old"}
