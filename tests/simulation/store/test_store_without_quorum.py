"""While some partitions lack a quorum, the others work, the survivors stay quiet, and all recover at once."""

import asyncio
import io
from contextlib import asynccontextmanager, suppress

import pytest

from clusterkit import Config, NoQuorum, job
from clusterkit.services.store.protocol.election import Elections
from clusterkit.testing import SimCluster
from tests.simulation.store.store_rules import disks_for

pytestmark = pytest.mark.simulation(seed=1)
KEYS = [f"key-{number}" for number in range(24)]
SIDES = ["a", "b", "c"], ["d", "e"]


@asynccontextmanager
async def five_machines():
    with disks_for("abcde"):
        async with SimCluster(5, config=Config(watchdog=None, call_timeout=2.0)) as sim:
            await sim["a"].store("carts").put_many(dict.fromkeys(KEYS, 1))
            await asyncio.sleep(6)
            yield sim


async def listing(node):
    return [key async for key, _ in node.store("carts").items()]


async def list_until_it_works(node):
    while True:
        with suppress(NoQuorum):
            return await listing(node)


async def test_survivors_hold_few_elections_and_list_nothing_until_the_quorum_is_back(monkeypatch):
    async with five_machines() as sim:
        node = sim["a"]
        sim.partition(*SIDES)
        await asyncio.sleep(8)
        assert (await node.store.status()).unavailable
        for work in (listing(node), node.store.export(io.BytesIO())):
            with pytest.raises(NoQuorum):
                await work

        elections, start = [], Elections.start
        monkeypatch.setattr(Elections, "start", lambda *given, **named: elections.append(start(*given, **named)))
        listed = asyncio.ensure_future(list_until_it_works(node))
        for _ in range(4):  # each round takes the timeout of a read
            await asyncio.gather(*map(node.store("carts").get, KEYS), return_exceptions=True)
        assert not listed.done()
        assert 0 < len(elections) <= 4 * len(KEYS)

        sim.heal()
        assert await listed == sorted(KEYS)


async def test_a_rest_ends_when_the_members_change():
    async with five_machines() as sim:
        node = sim["a"]
        sim.crash("d", reset=True)
        sim.crash("e", reset=True)
        await asyncio.sleep(8)
        reads = asyncio.gather(*map(node.store("carts").get, KEYS))
        listed = asyncio.ensure_future(listing(node))
        await asyncio.sleep(0.3)
        assert node.store.backend.service.router._rests
        await sim.start("d")
        assert await reads == [1] * len(KEYS)  # within their timeout, which is shorter than a rest
        assert await listed == sorted(KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("waits_before", [False, True], ids=["enqueued after the failure", "awaited before it"])
async def test_a_finished_job_returns_its_result(waits_before):
    may_end, ran = asyncio.Event(), set()

    @job(name="echo")
    async def echo(number: int) -> int:
        await may_end.wait()
        ran.add(number)
        return number

    async def run(number):
        handle = await node.jobs.enqueue(echo, number)
        return handle, asyncio.ensure_future(handle.result(timeout=40))

    async with five_machines() as sim:
        node = sim["a"]
        await node.store("carts").put_many({str(number): number for number in range(1500)})  # all partitions exist
        node.jobs.work(echo, concurrency=12)
        await asyncio.sleep(6)
        if not waits_before:
            sim.partition(*SIDES)
            await asyncio.sleep(5)
        started = await asyncio.gather(*map(run, range(12)), return_exceptions=True)
        await asyncio.sleep(3)
        sim.partition(*SIDES)
        await asyncio.sleep(8)
        may_end.set()
        await asyncio.sleep(15)

        finished = 0
        for number, outcome in enumerate(started):
            if not isinstance(outcome, NoQuorum):
                handle, result = outcome
                with suppress(NoQuorum):
                    if (await handle.info()).state == "done":
                        finished += 1
                        assert result.result() == number
                result.cancel()
        assert finished
        sim.heal()
