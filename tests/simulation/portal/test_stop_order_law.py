"""An order in the key StopWorker never stops a worker that was created after it, whatever happens to the Transfers."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress
from itertools import count
from random import Random

import pytest

from clusterkit import ClusterError, LocalStore
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler import Transfer
from clusterkit.portal.scheduler.records import WORKERS
from clusterkit.runtime import Tasks, now
from clusterkit.testing import simulate
from tests.simulation.portal.scheduler_hosts import Way, World
from tests.support.plants import failed_assertion

pytestmark = pytest.mark.quick

KEY, ORDER = "StopWorker", '{"taskName": "work"}'


class Audited(StoreKeys):
    """Knows the true order of all writes, and notes each worker that is deleted without a later order."""

    def __init__(self, store):
        super().__init__(store)
        self.created = {}  # the step of each existing worker
        self.ordered = {}  # the step of the last order that has named each id
        self.mistakes, self.stopped = [], 0
        self._steps, self._turn = count(1), asyncio.Lock()

    async def set(self, key, value, **options):
        async with self._turn:
            if key.startswith(WORKERS):
                return await asyncio.shield(self._set_worker(key, value, options))
            if key == KEY and value:
                for name in json.loads(value).get("workers", self.created):
                    self.ordered[name] = next(self._steps)
            return await super().set(key, value, **options)

    async def _set_worker(self, key, value, options):
        version = await super().set(key, value, **options)
        self.created.setdefault(key.removeprefix(WORKERS), next(self._steps))
        return version

    async def delete(self, key, *, version=None):
        async with self._turn:
            await super().delete(key, version=version)
            name = key.removeprefix(WORKERS)
            if name in self.created:
                self.stopped += 1
                if self.created.pop(name) > self.ordered.get(name, 0):
                    self.mistakes.append(f"{now():.2f}: {name} is newer than every order")

    async def stop_by_hand(self, name):
        async with self._turn:
            await super().delete(WORKERS + name)
            self.created.pop(name, None)

    async def import_order(self):
        """Write the order again, as the import of a backup does."""
        async with self._turn:
            if item := await self.get(KEY):
                await super().set(KEY, item.value)


class Freezing(Way):
    """A path on which everything waits until ``thaws``. A deletion arrives even if its sender gave up."""

    def __init__(self, keys, rng, tasks):
        super().__init__(keys, rng)
        self.thaws = 0.0
        self._tasks = tasks

    async def _travel(self):
        await super()._travel()
        await asyncio.sleep(self.thaws - now())

    async def delete(self, key, *, version=None):
        async def send():
            with suppress(OSError):
                await self._travel()
            try:
                await self._keys.delete(key, version=version)
            except ClusterError as error:
                return error

        error = await asyncio.shield(self._tasks.spawn(send(), "delete"))
        await self._travel()
        if error:
            raise error


class DeafTransfer(Transfer):
    """Ignores the key, so it creates and lists workers without being a witness of any order."""

    async def _take_stop_orders(self):
        pass


@asynccontextmanager
async def world(rng):
    async with LocalStore() as store:
        hosts, tasks = World(Audited(store), rng), Tasks("network")
        try:
            await hosts.start("one")
            await hosts.start("two")
            yield hosts, hosts.keys, lambda: Freezing(hosts.keys, rng, tasks)
        finally:
            await tasks.aclose()
            await hosts.aclose()


async def play(seed):
    """Create workers under a few ids and give orders, while Transfers start, die, freeze and are cut off."""
    rng = Random(seed)
    async with world(rng) as (hosts, keys, new_way), DeafTransfer(keys) as earlier:
        ways, transfers = [new_way() for _ in range(3)], {}
        await asyncio.sleep(1.0)

        while now() < 40.0:
            number, name = rng.randrange(3), f"work-{rng.randint(1, 4)}"
            match rng.choice(["create", "order"] * 3 + ["start", "reuse"] * 2 + ["import", "kill", "freeze", "cut"]):
                case "create":
                    await earlier.create("work", rng.randint(1, 4))
                case "order":
                    await keys.set(KEY, rng.choice([ORDER, ORDER, json.dumps({"workers": [name]}), ""]))
                case "reuse":
                    await keys.stop_by_hand(name)
                    await earlier.create("work", 4)
                case "import":
                    await keys.import_order()
                case "start" if number not in transfers:
                    transfers[number] = await Transfer(ways[number]).__aenter__()
                case "kill" if number in transfers:
                    await transfers.pop(number).__aexit__()
                case "freeze":
                    ways[number].thaws = now() + rng.choice([0.3, 2.0, 8.0])
                case "cut":
                    ways[number].cut()
                    asyncio.get_running_loop().call_later(rng.choice([0.1, 2.0]), ways[number].heal)
            await asyncio.sleep(rng.choice([0.0, 0.0, 0.02, 0.05, 0.1, 0.3, 1.0]))

        await asyncio.sleep(9.0)  # until all have thawed
        for transfer in transfers.values():
            await transfer.__aexit__()

        async with Transfer(keys):  # without faults, an order stops every worker
            await keys.set(KEY, "")
            await earlier.create("work", 4)
            await asyncio.sleep(2.0)
            assert len(keys.created) == 4
            await keys.set(KEY, ORDER)
            await asyncio.sleep(15.0)
            assert (hosts.where(), keys.created, await keys.get(KEY)) == ({}, {}, None), "the order is not obeyed"
        assert keys.mistakes == []


@pytest.mark.law
@pytest.mark.parametrize("seed", range(20))
def test_no_order_stops_a_newer_worker(seed):
    simulate(play, seed, seed=seed)


@pytest.mark.parametrize("has_witness", [False, True])
def test_only_a_transfer_that_saw_the_order_arrive_finishes_it_for_a_dead_one(has_witness, caplog):
    async def main():
        async with world(Random(1)) as (_, keys, new_way):
            way = new_way()
            async with (Transfer if has_witness else DeafTransfer)(way):
                async with Transfer(new_way()) as dying:
                    await asyncio.sleep(1.0)
                    await dying.create("work", 100)
                    await asyncio.sleep(15.0)  # each change takes up to 0.05 s to arrive
                    way.thaws = now() + 2.0
                    await keys.set(KEY, ORDER)
                    while not keys.stopped:
                        await asyncio.sleep(0.01)
                await asyncio.sleep(0.5)
                left = len(keys.created)
                assert 0 < left < 100
                async with Transfer(keys):
                    await asyncio.sleep(10.0)
            assert (len(keys.created), bool(await keys.get(KEY))) == ((0, False) if has_witness else (left, True))

    simulate(main)
    assert caplog.text.count("may be older than the workers") == 1


def test_a_frozen_transfer_spares_the_new_workers_with_the_same_ids(caplog):
    async def main():
        async with world(Random(1)) as (_, keys, new_way), DeafTransfer(keys) as earlier:
            way = new_way()
            async with Transfer(way):
                await asyncio.sleep(1.0)
                await earlier.create("work", 2)
                await asyncio.sleep(2.0)
                way.thaws = now() + 2.0
                await keys.set(KEY, '{"workers": ["work-1", "work-2"]}')
                await keys.stop_by_hand("work-2")
                await earlier.create("work", 2)
                await asyncio.sleep(10.0)
            assert (list(keys.created), await keys.get(KEY)) == (["work-2"], None)

    simulate(main)
    assert "may be newer than the order: ['work-2']" in caplog.text


def test_the_same_order_works_again_as_soon_as_the_key_is_deleted():
    async def main():
        async with world(Random(1)) as (_, keys, new_way), Transfer(new_way()) as transfer:
            await asyncio.sleep(1.0)
            await transfer.create("work", 2)
            await asyncio.sleep(2.0)
            for _ in range(5):
                await keys.set(KEY, ORDER)
                async with asyncio.timeout(10.0):
                    while await keys.get(KEY):
                        await asyncio.sleep(0.001)
            assert (keys.created, keys.stopped) == ({}, 2)

    simulate(main)


def test_an_order_works_shortly_after_its_workers_have_started():
    async def main():
        async with world(Random(1)) as (_, keys, _), Transfer(keys) as transfer:
            await asyncio.sleep(1.1)
            await transfer.create("work", 2)
            await asyncio.sleep(0.4)
            await keys.set(KEY, ORDER)
            await asyncio.sleep(0.1)
            assert (keys.created, await keys.get(KEY)) == ({}, None)

    simulate(main)


async def between_reads(*steps):
    """Run each step while the answer to one read of the key is on its way. Return the final workers and key."""
    waiting = []

    class Slow(StoreKeys):
        async def get(self, key):
            item = await super().get(key)
            if key == KEY and waiting:
                for written, value in waiting.pop(0).items():
                    await self.set(written, value)
                await asyncio.sleep(0.5)
            return item

    async with LocalStore() as store, Transfer(keys := Slow(store)) as transfer:
        await keys.set("workers/old", '{"task": "work"}')
        await keys.set("workers/other", '{"task": "other"}')
        await asyncio.sleep(2.0)
        waiting += steps
        await asyncio.sleep(10.0)
        return sorted(row["id"] for row in transfer.workers()), await store.get(KEY)


def test_a_worker_that_appears_during_a_slow_read_is_not_taken_for_an_older_one():
    assert simulate(between_reads, {KEY: ORDER, "workers/new": '{"task": "work"}'}) == (["new", "other"], None)


def test_an_order_that_is_written_again_while_it_is_carried_out_takes_effect_once():
    steps = {KEY: ORDER, "workers/new": '{"task": "work"}'}, {KEY: ORDER}
    assert simulate(between_reads, *steps) == (["new", "other"], ORDER)


def test_an_order_that_replaces_the_one_being_carried_out_is_not_lost():
    assert simulate(between_reads, {KEY: ORDER}, {KEY: '{"taskName": "other"}'}) == ([], None)


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    plants.setattr(Transfer, "_take_stop_orders", DeafTransfer._take_stop_orders)
    plants.find("is not obeyed", lambda seed: failed_assertion(simulate, play, seed), [0])
