"""A loss is reported if an acknowledged write may be missing, and only then."""

import asyncio

import pytest

from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation


async def recover(node):
    await asyncio.sleep(2)
    await node.store.recover(await node.store.recovery_plan())
    await asyncio.sleep(2)


@pytest.mark.half_long
@pytest.mark.parametrize("disk", [False, True], ids=["memory", "disk"])
@pytest.mark.parametrize(
    ("names", "lost", "is_reported"),
    [("ab", "a", False), ("ab", "b", False), ("abcd", "bc", False), ("abc", "bc", True), ("abcd", "abc", True)],
)
async def test_half_of_the_replicas_have_every_acknowledged_write(tmp_path, disk, names, lost, is_reported):
    async with machines_in(tmp_path) as ring:
        await ring.start(*names, disk=disk)
        survivor = next(ring[name] for name in names if name not in lost)
        store, values = survivor.store("carts", copies=max(3, len(names))), dict.fromkeys(KEYS, 1)
        await store.put_many(values)
        await asyncio.sleep(6)
        await ring.stop(*lost)
        if disk:
            await recover(survivor)
        else:
            await ring.start(*lost, disk=False)
            await asyncio.sleep(6)
        assert await store.get_many(KEYS) == values
        assert (bool(ring.events), bool((await store.status()).losses)) == (is_reported, is_reported)


async def test_the_only_replica_of_a_key_is_a_loss_in_a_ring_of_two(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.start(*"ab", disk=False)
        store = ring["a"].store("carts", copies=1)
        await store.put_many(dict.fromkeys(KEYS, 1))
        await asyncio.sleep(6)
        await ring.stop("b")
        await ring.start("b", disk=False)
        await asyncio.sleep(6)
        missing = len(KEYS) - len(await store.get_many(KEYS))
        assert sum(event.partitions for event in ring.events) == missing > 0


async def test_a_survivor_that_was_stopped_cannot_know_whether_the_other_continued_alone(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("ab")
        await ring.stop("a")
        await recover(ring["b"])
        await ring.write("b", "lost")
        assert ring.events == []
        await ring.stop("b")
        await ring.start("a")
        await recover(ring["a"])
        assert (await ring.read("a"), await ring.causes("a")) == ({"old"}, {"quorum"})
