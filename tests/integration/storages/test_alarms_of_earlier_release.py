"""Release 0.4.0 sets, moves and cancels alarms without notices. They ring all the same, and so do ours under it."""

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager

import pytest

from clusterkit import GenServer, alarm, call
from clusterkit.keyed.alarms import check, clock
from clusterkit.keyed.alarms.listing import AlarmListing
from clusterkit.keyed.state.storage import SnapshotStore
from clusterkit.store.protocol.placement import PARTITIONS
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["sqlite", "postgresql", "disk"])]
MONTH = 30 * 86_400
KEYS = [f"key {number}" for number in range(24)]

PROGRAM = """
import asyncio, json, sys
from clusterkit import GenServer, Node, alarm, call

class Timer(GenServer):
    rings: int

    @call
    async def set(self, delay: float | None) -> None:
        self.cancel_alarm(self.ring) if delay is None else self.set_alarm(self.ring, delay=delay)

    @alarm
    async def ring(self) -> None:
        self.rings += 1

async def main(settings, delays, awaited, members):
    async with Node("shop", **settings) as node:
        timers = node.actors(Timer).with_(timeout=60)
        while len({timers.owner(str(number)) for number in range(200)}) < members:
            await asyncio.sleep(0.05)
        for key in awaited:
            while await timers.alarms(key):
                await asyncio.sleep(0.05)
        await asyncio.gather(*(timers[key].set(delay) for key, delay in delays.items()))
        print("done", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await node.aclose(leave="state_dir" not in settings)

asyncio.run(main(*json.loads(sys.argv[1])))
"""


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


@asynccontextmanager
async def earlier_release(folder, settings, delays, *, awaited=(), members=1):
    """Run a member of 0.4.0. It waits until some alarms have rung, sets or cancels others, and then runs the block."""
    variables = os.environ | release_environment(unpack_release("3a4a0656", folder / "released"))
    command = sys.executable, "-c", PROGRAM, json.dumps([settings, delays, awaited, members])
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, env=variables, cwd=folder, stdin=pipe, stdout=pipe)
    try:
        assert await asyncio.wait_for(process.stdout.readline(), 120) == b"done\n"
        yield process
        process.stdin.close()
        await asyncio.wait_for(process.wait(), 60)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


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


@pytest.mark.essential
async def test_alarms_ring_after_a_rollback_and_a_second_upgrade(kind, make_storage, tmp_path):
    storage = make_storage(kind)
    node, timers = await start(storage)
    await asyncio.gather(*(timers[key].set(MONTH) for key in [*KEYS, "moved", "cancelled"]))
    await until_covered(node)
    await timers["ours"].set(1.0)
    await storage.stop()

    delays = {"moved": 1.0, "added": 1.0, "cancelled": None, KEYS[0]: MONTH / 2}
    async with earlier_release(tmp_path, storage.settings(0), delays, awaited=["ours"]):
        pass

    node, timers = await start(storage)
    assert await rings_of(timers, ["ours", "moved", "added", "cancelled"]) == [1, 1, 1, 0]
    await until_covered(node)
    at, notices = (await timers.alarms(KEYS[0]))["ring"].at.timestamp(), node.actors.routes_to("Timer").store.notices
    async with asyncio.timeout(120):
        while not await notices.read(KEYS[0], int(at)):
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("end", ["stopped", "killed"])
async def test_alarms_that_it_has_moved_during_a_rolling_upgrade_ring(kind, end, make_storage, tmp_path):
    storage = make_storage(kind)
    node, timers = await start(storage, 3 if kind == "disk" else 1)
    await asyncio.gather(*(timers[key].set(MONTH) for key in KEYS))
    await until_covered(node)
    members = len(storage.nodes) + 1
    async with earlier_release(tmp_path, storage.settings(9), dict.fromkeys(KEYS, 1.5), members=members) as process:
        if end == "killed":
            process.kill()
    assert await rings_of(timers, KEYS) == [1] * len(KEYS)


async def test_a_restart_reads_distant_alarms_only_without_a_database(kind, make_storage, monkeypatch):
    storage, read, keys = make_storage(kind), SnapshotStore.read, set()
    node, timers = await start(storage)
    await asyncio.gather(*(timers[key].set(MONTH) for key in KEYS))
    await until_covered(node)
    await timers["soon"].set(2.0)
    await storage.stop()
    monkeypatch.setattr(SnapshotStore, "read", lambda self, key, *rest: keys.add(key) or read(self, key, *rest))
    node, timers = await start(storage)
    assert await rings_of(timers, ["soon"]) == [1]
    async with asyncio.timeout(120):
        while kind == "disk" and len(keys) <= len(KEYS):
            await asyncio.sleep(0.05)
    assert keys == ({"soon", *KEYS} if kind == "disk" else {"soon"})
