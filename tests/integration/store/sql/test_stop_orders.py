"""The key StopWorker on each storage, through a Portal, after an import, and as release 0.10.0 has left it."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from clusterkit import Synced
from clusterkit.portal import Portal, PortalClient
from clusterkit.portal.scheduler import Transfer
from tests.integration.support.store_members import run_release, unpack_release

pytestmark = pytest.mark.slow

KEY, ORDER = "StopWorker", '{"taskName": "nap"}'
EARLIER = """
import asyncio, json, sys
from clusterkit import Node
from clusterkit.portal import Portal, PortalClient
from clusterkit.portal.scheduler import Transfer

async def main(settings, order):
    async with Node("shop", **settings) as node:
        store = node.store("portal")
        async with Portal(store, "127.0.0.1:0") as portal, PortalClient(portal.address) as keys, Transfer(keys):
            await keys.set("StopWorker", order)  # this release ignores the key
            await keys.set("CreateWorker", '{"taskName": "nap", "threadCount": "2"}')
            while len([key async for key, _ in store.items() if key.startswith("workers/")]) < 2:
                await asyncio.sleep(0.05)

asyncio.run(main(*json.loads(sys.argv[1])))
"""


class Observed(Transfer):
    """A Transfer whose last reading of the key can be waited for."""

    reading = None

    async def _take_stop_order(self, last):
        self.reading = await super()._take_stop_order(last)
        return self.reading

    async def has_read(self):
        """Wait until it has seen the present state of the key and of the workers."""
        async with asyncio.timeout(60):
            while not self.reading or (self.reading.item, self.reading.versions) != await state(self._keys):
                await asyncio.sleep(0.02)


async def state(keys):
    versions = {}
    async with keys.watch("workers/") as changes:
        async for change in changes:
            if isinstance(change, Synced):
                break
            versions[change.key.removeprefix("workers/")] = change.version
    return await keys.get(KEY), versions


async def reaches(keys, count, text):
    """Wait for this number of workers and this value of the key."""
    async with asyncio.timeout(60):
        while True:
            item, versions = await state(keys)
            if (len(versions), item and item.value) == (count, text):
                return
            await asyncio.sleep(0.02)


@asynccontextmanager
async def portal_of(node):
    async with Portal(node.store("portal"), "127.0.0.1:0") as portal, PortalClient(portal.address) as keys:
        yield portal, keys


@pytest.mark.parametrize("storage", ["disk", "sqlite", "postgresql"], indirect=True)
@pytest.mark.stored
async def test_an_order_from_before_the_upgrade_stops_nothing_and_a_new_one_does(storage, tmp_path, caplog):
    await run_release(
        unpack_release("91c748a6", tmp_path / "old"), "-c", EARLIER, json.dumps([storage.settings(0), ORDER])
    )

    [node] = await storage.start()
    async with portal_of(node) as (_, keys), Observed(keys) as one, Observed(keys) as two:
        await asyncio.gather(one.has_read(), two.has_read())
        await reaches(keys, 2, ORDER)
        assert caplog.text.count("may be older than the workers") == 2

        await keys.set(KEY, "")
        await asyncio.gather(one.has_read(), two.has_read())
        await keys.set(KEY, ORDER)
        await reaches(keys, 0, None)


@pytest.mark.parametrize("storage", ["disk", "sqlite", "postgresql"], indirect=True)
class TestOnEachStorage:
    async def test_an_imported_order_stops_nothing(self, storage, tmp_path):
        [node] = await storage.start()
        async with portal_of(node) as (_, keys):
            await keys.set(KEY, ORDER)
            await node.store.export(tmp_path / "backup")
            await keys.set("workers/nap-1", '{"task": "nap"}')
            async with Observed(keys) as transfer:  # the key still holds the order
                await transfer.has_read()
                await node.store.import_(tmp_path / "backup")
                await transfer.has_read()
            await keys.delete(KEY)
            await node.store.import_(tmp_path / "backup")  # while no Transfer runs
            async with Observed(keys) as transfer:
                await transfer.has_read()
            await reaches(keys, 1, ORDER)

    async def test_a_worker_that_the_transfer_has_not_noted_is_kept(self, storage):
        [node] = await storage.start()
        async with portal_of(node) as (_, keys):
            await keys.set("workers/nap-1", '{"task": "nap"}')
            assert await Transfer(keys)._delete("workers/nap-1", "") is True
            assert await keys.get("workers/nap-1")

    async def test_an_order_with_unknown_names_gets_one_warning(self, storage, caplog):
        [node] = await storage.start()
        async with portal_of(node) as (_, keys), Observed(keys) as transfer:
            await keys.set("workers/nap-1", '{"task": "nap"}')
            await keys.set("workers/nap-2", '{"task": "nap"}')
            for order, left in ((r'{"taskName": "n\nap"}', 2), ('{"workers": ["nap-1", "x", "y"]}', 1), (ORDER, 0)):
                await transfer.has_read()
                await keys.set(KEY, order)
                await reaches(keys, left, None)
        warnings = [text for text in caplog.messages if "no worker has" in text]
        assert [text.rpartition(": ")[2] for text in warnings] == [r"['n\nap']", "['x', 'y']"]

    async def test_the_data_of_a_program_stays_in_the_key_and_out_of_the_log(self, storage, caplog):
        [node] = await storage.start()
        async with portal_of(node) as (_, keys), Observed(keys) as transfer:
            await keys.set("workers/nap-1", '{"task": "nap"}')
            await keys.set("StopWorkers", ORDER)
            for value in ("private", {"taskName": "nap", "by": "private"}, ["private"]):
                await transfer.has_read()
                version = await node.store("portal").put(KEY, value)
                await transfer.has_read()
                assert (await keys.get(KEY)).version == version
            assert await keys.get("workers/nap-1")
            assert await keys.get("StopWorkers")
        assert (caplog.text.count("it is neither"), "private" in caplog.text) == (3, False)
