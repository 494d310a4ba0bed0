"""The alarms that release 0.4.0 has set, moved and cancelled, which it did without notices, ring after an upgrade."""

import asyncio
import json

import pytest

from tests.integration.keyed.sql.test_alarms_without_notices import (
    KEYS,
    MONTH,
    _only_notices_and_checks,  # noqa: F401 - a fixture
    rings_of,
    start,
    until_covered,
)
from tests.integration.support.store_members import run_release, unpack_release

EARLIER = """
import asyncio, json, sys
from clusterkit import GenServer, Node, alarm, call

class Timer(GenServer):
    rings: int

    @call
    async def set(self, delay: float | None) -> None:
        self.cancel_alarm(self.ring) if delay is None else self.set_alarm(self.ring, delay=delay)

    @call
    async def repeat(self) -> None:
        self.set_alarm(self.ring, every=0.05)

    @call
    async def count(self) -> int:
        return self.rings

    @alarm
    async def ring(self) -> None:
        if self.key != "repeating":
            await asyncio.Event().wait()  # however slowly this member stops, the alarm stays for the next one
        self.rings = 1

async def main(settings, delays):
    async with Node("shop", **settings) as node:
        timers = node.actors(Timer).with_(timeout=60)
        await timers["repeating"].repeat()
        while not await timers["repeating"].count():
            await asyncio.sleep(0.05)
        for key, delay in delays:
            await timers[key].set(delay)
        await node.aclose(leave="state_dir" not in settings)

asyncio.run(main(*json.loads(sys.argv[1])))
"""


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.stored
@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "disk"])
async def test_the_alarms_ring_and_get_notices(kind, make_storage, tmp_path):
    storage, release = make_storage(kind), unpack_release("3a4a0656", tmp_path / "old")
    delays = [(key, MONTH) for key in [*KEYS, "moved", "cancelled"]]
    delays += [("cancelled", None), ("moved", 2.0), ("added", 2.0)]
    await run_release(release, "-c", EARLIER, json.dumps([storage.settings(0), delays]))

    node, timers = await start(storage)
    assert await rings_of(timers, ["moved", "added", "cancelled"]) == [1, 1, 0]
    await until_covered(node)
    at, notices = (await timers.alarms(KEYS[0]))["ring"].at.timestamp(), node.actors.routes_to("Timer").store.notices
    async with asyncio.timeout(120):
        while not await notices.read(KEYS[0], int(at)) or await timers["repeating"].count() < 3:
            await asyncio.sleep(0.05)
