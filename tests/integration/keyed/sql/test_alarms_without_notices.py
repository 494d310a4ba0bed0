"""Stored alarms without notices are all found at the first start, and a later start reads only those that are near."""

import asyncio

import pytest

from clusterkit import GenServer, alarm, call
from clusterkit.runtime import wall_time
from clusterkit.services.keyed.alarms import check, clock
from clusterkit.services.keyed.alarms.listing import AlarmListing
from clusterkit.services.keyed.model.snapshot import ActorSnapshot, Alarm, pack_snapshot
from clusterkit.services.keyed.state.storage import ALARMS, STATES, SnapshotStore
from clusterkit.services.store.protocol.placement import PARTITIONS

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["sqlite", "postgresql", "disk"])]
MONTH = 30 * 86_400
KEYS = [f"key {number}" for number in range(24)]


class Timer(GenServer):
    rings: int

    @call
    async def set(self, delay: float | None) -> None:
        self.set_alarm(self.ring, delay=delay)

    @call
    async def count(self) -> int:
        return self.rings

    @alarm
    async def ring(self) -> None:
        self.rings += 1


@pytest.fixture(autouse=True)
def _only_notices_and_checks(monkeypatch):
    monkeypatch.setattr(check, "FEW", 0)
    monkeypatch.setattr(clock, "FEW", 0)
    monkeypatch.setattr(AlarmListing, "is_lister", False)  # its samples would find any alarm in the end


async def start(storage, count=1):
    nodes = await storage.start(count)
    for node in nodes:
        node.actors(Timer)
    return nodes[0], nodes[0].actors(Timer).with_(timeout=60)


async def until_covered(node):
    notices = node.actors.routes_to("Timer").store.notices
    async with asyncio.timeout(120):
        while not (coverage := await notices.coverage()) or len(coverage.places) < PARTITIONS:
            await asyncio.sleep(0.05)


async def rings_of(timers, keys):
    """Wait until some keys have no alarm, without starting their actors. Return how often each has rung."""
    async with asyncio.timeout(120):
        for key in keys:
            while await timers.alarms(key):
                await asyncio.sleep(0.05)
    return [await timers[key].count() for key in keys]


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.stored
async def test_stored_alarms_without_notices_all_ring(kind, make_storage, members):
    storage = make_storage(kind)
    node, *_ = await storage.start(members)
    due = dict.fromkeys(KEYS, wall_time() + 2.0) | {"distant": wall_time() + MONTH}
    for key, at in due.items():
        snapshot = ActorSnapshot(1, b"\x80", {}, {"ring": Alarm(at)})
        await node.store(ALARMS + "Timer").put(key, None)
        await node.store(STATES + "Timer").put(key, pack_snapshot(snapshot))
    await storage.stop()

    node, timers = await start(storage, members)
    assert await rings_of(timers, KEYS) == [1] * len(KEYS)
    await until_covered(node)
    notices = node.actors.routes_to("Timer").store.notices
    assert await notices.read("distant", int(due["distant"])) is not None


async def test_a_restart_reads_no_distant_alarm(kind, make_storage, monkeypatch):
    storage, read, keys = make_storage(kind), SnapshotStore.read, set()
    node, timers = await start(storage)
    await asyncio.gather(*(timers[key].set(MONTH) for key in KEYS))
    await until_covered(node)
    await timers["soon"].set(2.0)
    await storage.stop()
    monkeypatch.setattr(SnapshotStore, "read", lambda self, key, *rest: keys.add(key) or read(self, key, *rest))
    node, timers = await start(storage)
    assert await rings_of(timers, ["soon"]) == [1]
    assert keys == {"soon"}
