"""The dashboard's requests: call statistics that are collected only on demand, and the location of a key."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from clusterkit import ConfigError, GenServer, call
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.inbound import COMMAND_SERVER
from clusterkit.node.admin.overview import bound_of
from clusterkit.testing import SimCluster

pytestmark = [pytest.mark.simulation(seed=1), pytest.mark.quick]


@pytest.fixture
async def cluster():
    async with AsyncExitStack() as stack:

        async def start(count):
            return (await stack.enter_async_context(SimCluster(count))).running

        yield start


class Worker(GenServer):
    @call(concurrent=True)
    async def work(self, seconds: float = 0.0) -> None:
        await asyncio.sleep(seconds)

    @call
    async def fail(self) -> None:
        raise ValueError("no")


class Cart(GenServer):
    items: int = 0

    @call
    async def add(self) -> str:
        self.items += 1
        return self.node.id.name


async def overview(node, command, **options):
    return await node.kernel.call(Address(None, COMMAND_SERVER), "overview", (command, options), {}, 30.0)


async def test_the_pulse_request_counts_only_application_calls(cluster):
    [node] = await cluster(1)
    worker = (await node.start(Worker())).proxy
    before = await overview(node, "pulse")
    for _ in range(5):
        await worker.work(0.25)
    with pytest.raises(ValueError, match="no"):
        await worker.fail()
    await node.store("prices").put("tea", 3)
    after = await overview(node, "pulse")
    assert (after["handled"] - before["handled"], after["errors"] - before["errors"]) == (6, 1)
    assert sum(count for _, count in after["durations"]) == 6
    assert sum(count for bucket, count in after["durations"] if 0.25 <= bound_of(bucket) < 0.3) == 5


async def test_timing_is_limited_keeps_slow_calls_and_stops_by_itself(cluster):
    [node] = await cluster(1)
    worker = (await node.start(Worker())).proxy
    assert not node.telemetry.calls
    await overview(node, "pulse")
    slow = asyncio.ensure_future(worker.work(2.0))
    await asyncio.sleep(0.1)
    for _ in range(1_000):
        await worker.work()
    assert not node.telemetry.calls
    await slow
    durations = dict((await overview(node, "pulse"))["durations"])
    assert sum(durations.values()) < 600
    assert bound_of(max(durations)) >= 2.0
    assert node.telemetry.calls
    await asyncio.sleep(11)
    assert (node.telemetry.calls, node.telemetry.sampler) == (False, None)


async def test_locate_names_the_replicas_and_the_member_that_runs_an_actor(cluster):
    nodes = await cluster(5)
    assert (await overview(nodes[0], "holding"))["holding"] is None
    assert (await overview(nodes[0], "locate", store="prices", key="tea"))["exists"] is False
    assert not nodes[0].store.is_used
    await nodes[1].store("prices").put("tea", 3)
    await asyncio.sleep(5)
    found = await overview(nodes[0], "locate", store="prices", key="tea")
    holders = [node.id.name for node in nodes if (await overview(node, "holding"))["holding"]["keys"]]
    assert found["exists"]
    assert sorted(found["replicas"]) == sorted(holders)
    assert found["leader"] in holders

    carts = [node.actors(Cart) for node in nodes[1:]]
    await asyncio.sleep(5)
    runs_on = await carts[0]["ada"].add()
    assert (await overview(nodes[0], "locate", store="clusterkit.actors.Cart", key="ada"))["runs_on"] == runs_on
    assert (await overview(nodes[0], "locate", store="clusterkit.actors.Other", key="ada"))["runs_on"] is None


@pytest.mark.parametrize(
    ("command", "options"),
    [("nonsense", {}), ("pulse", {"x": 1}), ("locate", {}), ("locate", {"store": "a", "key": 1})],
)
async def test_bad_arguments_are_refused(cluster, command, options):
    [node] = await cluster(1)
    with pytest.raises(ConfigError):
        await overview(node, command, **options)
