"""Failed calls are counted on the caller's node: in the metrics, in the dashboard's totals and in the status."""

import asyncio

import pytest

from clusterkit import CallTimeout, NoQuorum, NoSuchServer
from clusterkit.node.admin.sending import call_actor
from clusterkit.node.admin.server import metrics_of
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.rows import FailingCalls
from clusterkit.testing import SimCluster
from tests.simulation.admin.test_admin_overview import Worker, overview
from tests.support.dashboard_app import Cart

pytestmark = pytest.mark.simulation(seed=1)


def failures(node):
    return {error: count for error, count in metrics_of(node).read()["clusterkit_calls_failed_total"] if count}


async def test_the_caller_counts_each_failure_once():
    async with SimCluster(2) as sim:
        a, b = sim.running
        await b.start(Worker(), name="worker")
        worker = a.ref(Worker, "worker", on=b.id)
        await worker.call(Worker.work)
        with pytest.raises(CallTimeout):
            await worker.with_(timeout=1).call(Worker.work, 2.0)
        assert (await overview(a, "pulse"))["errors"] == 1
        with pytest.raises(ValueError, match="no"):
            await worker.call(Worker.fail)
        assert [(await overview(node, "pulse"))["errors"] for node in (a, b)] == [1, 1]
        with pytest.raises(NoSuchServer):
            await a.actors(Cart, hold=False)["ada"].add("tea")
        by_operator = await asyncio.create_task(call_actor(a, "b", "mistyped", "work", [], {}, 5.0))
        assert by_operator["error"] == "NoSuchServer"
        assert (failures(a), failures(b)) == ({"CallTimeout": 1, "raised": 1, "NoSuchServer": 1}, {})
        assert [problem.what for problem in FailingCalls(a).problems(-1.0, Thresholds())] == [
            "a call to Cart failed with NoSuchServer",
            "a call to worker failed with CallTimeout",
        ]


async def test_a_call_that_is_sent_to_the_next_activation_is_no_failure():
    async with SimCluster(2) as sim:
        carts, _ = (node.actors(Cart, idle_timeout=1) for node in sim.running)
        await asyncio.sleep(1)
        for _ in range(2):
            await asyncio.gather(*(carts[f"key-{number}"].add("tea") for number in range(12)))
            await asyncio.sleep(3)  # the actors stop, so their addresses are outdated
        with pytest.raises(ValueError, match="no"):
            await carts["ada"].fail()
        assert failures(sim["a"]) == {"raised": 1}


async def test_store_operations_without_a_quorum_are_errors_on_the_dashboard():
    async with SimCluster(3) as sim:
        node = sim["a"]
        await node.store("prices").put("tea", 3)
        await asyncio.sleep(5)
        sim.partition(["a"], ["b", "c"])
        await asyncio.sleep(60)
        before = (await overview(node, "pulse"))["errors"]
        with pytest.raises(NoQuorum):
            await node.store("prices").put("tea", 4)
        assert (await overview(node, "pulse"))["errors"] == before + 1
