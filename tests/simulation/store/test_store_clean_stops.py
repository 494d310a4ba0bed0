"""A member with a state directory that stops cleanly keeps the places that no other disk can take."""

import asyncio
import logging
from unittest.mock import AsyncMock

import pytest

from clusterkit import NoQuorum
from clusterkit.services.store.protocol.quorum import name_of, voters_of
from clusterkit.services.store.replication import bookkeeper, presence
from clusterkit.services.store.replication.handover import HandOver
from clusterkit.testing import Conditions
from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation


def voters(node) -> set[str]:
    """Return the different replica sets of the partitions in which a node votes, each as its sorted names."""
    member = node.store.backend.service.member
    return {"".join(sorted(map(name_of, voters_of(member.replicas[part].sets)))) for part in member.machine.duties}


@pytest.mark.parametrize("first", "abc")
async def test_a_rebooted_member_counts_for_the_quorum_again(tmp_path, first, caplog):
    second, third = (name for name in "abc" if name != first)
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines.stop(first, how="leave")
        await machines.write(second, "new")
        assert first not in machines[second].ring
        assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
        await machines.stop(second, how="crash")
        await machines.start(first)
        assert await machines.read(first) == await machines.read(third) == {"new"}
        assert await machines.causes(first) == set()


async def test_a_member_that_was_removed_automatically_counts_again(tmp_path):
    async with machines_in(tmp_path, auto_remove_after=5) as machines:
        await machines.form("abc")
        await machines.stop("a")
        await asyncio.sleep(20)
        assert "a" not in machines["b"].ring
        await machines.stop("b", how="crash")
        await machines.start("a")
        assert await machines.read("a") == {"old"}


async def test_a_rolled_back_member_does_not_count(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        machines.copy("a", "snapshot")
        await machines.write("a", "new")
        await machines.stop("a", how="leave")
        await machines.stop("b", how="crash")
        machines.copy("snapshot", "a")
        await machines.start("a")
        with pytest.raises(NoQuorum):
            await machines.read("a")


async def test_a_retired_member_is_not_missed_and_a_new_disk_takes_its_place(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines.stop("a", how="leave")
        await asyncio.sleep(6)
        status = await machines["b"].store.status()
        assert (status.under_replicated, status.moving, status.unavailable, status.waiting_for) == (0, 0, 0, ())
        assert not await machines["b"].store.recovery_plan()
        assert voters(machines["b"]) == {"abc"}
        await machines.start("d")
        await asyncio.sleep(3)
        assert voters(machines["b"]) == {"bcd"}
        assert (await machines["b"].store.status()).can_stop


async def test_a_new_disk_takes_the_place_even_if_there_is_room_for_both(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines["a"].store("wide", copies=5).put("key", 1)
        await machines.stop("a", how="leave")
        await machines.start("d")
        await asyncio.sleep(8)
        assert voters(machines["b"]) == {"bcd"}


async def test_another_disk_takes_the_places_immediately(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abcd")
        await machines.stop("a", how="leave")
        assert voters(machines["b"]) == {"bcd"}


async def test_the_running_members_stay_a_majority_down_to_one(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.start(*"abcde")
        store = machines["e"].store("wide", copies=5)
        await store.put("key", 0)
        await asyncio.sleep(6)
        for name, expected in zip("abcd", ("abcde", "abcde", "cde", "e"), strict=True):
            await machines.stop(name, how="leave")
            await store.increment("key")
            assert voters(machines["e"]) == {expected}


@pytest.mark.parametrize("delay", [-0.1, 0.0, 0.1])
async def test_two_members_that_leave_together_leave_the_store_to_the_third(tmp_path, delay, monkeypatch):
    """The news of one is slow. Its question to the catalog's leader is skipped, because that often reveals the other."""
    monkeypatch.setattr(HandOver, "_expected", AsyncMock(return_value=[]))

    async def leave(name, after):
        await asyncio.sleep(after)
        await machines.stop(name, how="leave")

    async with machines_in(tmp_path) as machines:
        await machines.start(*"abc")
        await machines["a"].store.names()  # only the catalog exists, so its last voter has nothing to wait for
        await asyncio.sleep(6)
        stayer, *leavers = map(name_of, machines["a"].store.backend.service.member.catalog.sets[0])
        machines.world.shape(Conditions(latency=0.001, jitter=0))
        for other in (stayer, leavers[0]):
            machines.world.shape(Conditions(latency=0.2, jitter=0), leavers[1], other)
            machines.world.shape(Conditions(latency=0.2, jitter=0), other, leavers[1])
        await asyncio.gather(*map(leave, leavers, (0.1, 0.1 + delay), strict=False))
        await machines.write(stayer, "new")
        assert voters(machines[stayer]) == {stayer}


async def test_a_member_that_kept_its_place_does_not_take_the_store_to_another_ring(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines.stop("a", how="leave")
        await machines.start("x", "a", seeds="x", ring="staging")
        await asyncio.sleep(1)
        assert await machines.read("a") == {None}
        await machines.stop("a", how="leave")
        await machines.stop("b", how="crash")
        await machines.start("a", seeds="c")
        assert await machines.read("a") == {"old"}


async def test_a_member_that_has_left_serves_no_stale_reads(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines["a"].ring.leave()
        with pytest.raises(NoQuorum):
            await machines["a"].store("carts").get(KEYS[0], stale=True)


async def test_a_merged_store_does_not_wait_for_a_retired_member(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines.stop("a", how="leave")
        await machines.start("d", seeds=(), disk=False)
        await machines["d"].store("other").put("key", 1)
        await machines["d"].ring.meet(machines.address("b"))
        await asyncio.sleep(10)
        await machines.stop("d", how="leave")
        await machines["b"].store("new").put_many({str(number): number for number in range(8)})
        assert await machines.read("b") == {"old"}


@pytest.mark.parametrize("missing", "abc")
async def test_any_two_members_serve_after_a_full_shutdown(tmp_path, missing):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        for name in "abc":
            await machines.nodes.pop(name).aclose()
        await machines.start(*(others := "abc".replace(missing, "")))
        assert await machines.read(others[0]) == {"old"}
        assert missing in machines[others[0]].ring


@pytest.mark.parametrize(("how", "pause"), [("stop", 0), ("stop", 20), ("leave", 0)])
async def test_a_partition_that_begins_while_a_member_is_stopped_has_a_place_for_it(tmp_path, how, pause):
    async with machines_in(tmp_path, auto_remove_after=5) as machines:
        await machines.form("abc")
        await machines.stop("c", how=how)
        await asyncio.sleep(pause)
        await machines["a"].store("new").put("key", 1)
        assert voters(machines["b"]) == {"abc"}
        await machines.stop("a", "b")
        await machines.start("b", "c")
        assert await machines["c"].store("new").get("key") == 1
        assert await machines.causes("c") == set()


async def test_members_with_state_directories_can_be_retired(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines.nodes.pop("a").aclose(leave=True)
        await machines["b"].ring.leave()
        await machines.nodes.pop("b").aclose()
        assert await machines.read("c") == {"old"}
        assert len(machines["c"].ring) == 1


@pytest.mark.parametrize(("leavers", "expected"), [("a", "abcde"), ("ab", "cde")])
async def test_retired_members_lose_their_places_only_if_the_others_then_survive_more(
    tmp_path, monkeypatch, leavers, expected
):
    for module in (presence, bookkeeper):
        monkeypatch.setattr(module, "RETIRED_AFTER", 12.0)
    async with machines_in(tmp_path) as machines:
        await machines.start(*"abcde")
        await machines["e"].store("wide", copies=5).put("key", 0)
        await asyncio.sleep(13)
        await machines.stop(*leavers, how="leave")
        await asyncio.sleep(8)
        assert voters(machines["e"]) == {"abcde"}
        await asyncio.sleep(8)
        assert voters(machines["e"]) == {expected}
        assert (await machines["e"].store.status()).can_stop
