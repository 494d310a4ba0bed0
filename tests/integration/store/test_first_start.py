"""Over real sockets: which nodes without seeds wait for a running ring before they create a store."""

import pytest

from clusterkit import Config, GenServer, Node, call
from clusterkit.core.gossip import evidence
from clusterkit.testing import LocalCluster, ProcessCluster, Processes, isolated, ports
from tests.integration.support.group_workers import wait_until_replicated
from tests.support.nodes import COOKIE, eventually

APP = "tests.integration.store.seedless_app"
TIMEOUT = 90.0  # seconds for any step, long enough for a busy machine
PATIENT = Config(call_timeout=TIMEOUT)


class Probe(GenServer):
    @call
    async def awaits_callers(self) -> bool:
        return self.node.ring.awaits_callers


@pytest.fixture
def long_wait(monkeypatch):
    monkeypatch.setattr(evidence, "REVIEW_AFTER", TIMEOUT)


@pytest.mark.skipif(not ports.AVAILABLE, reason="the port must stay reserved")
async def test_a_first_process_that_is_killed_and_started_again_reads_the_store_of_its_ring():
    with ports.hold_port() as held:
        seed = f"127.0.0.1:{held.getsockname()[1]}"
        async with (
            Processes(environment={"CLUSTERKIT_COOKIE": COOKIE}) as processes,
            Node("b@127.0.0.1:0", cookie=COOKIE, config=PATIENT) as b,
            Node("c@127.0.0.1:0", cookie=COOKIE, config=PATIENT) as c,
        ):
            first = await processes.start("a", f"{APP}:read", {"address": f"a@{seed}", "is_restart": False})
            await first.reported("pears", timeout=TIMEOUT)
            for node in (b, c):
                await node.ring.join("shop", [seed], timeout=TIMEOUT)
            await b.store("stock").put("pears", 7)
            await wait_until_replicated(b)
            first.kill()
            await first.ended(timeout=TIMEOUT)
            await eventually(lambda: len(b.ring.alive) == len(c.ring.alive) == 2)

            again = await processes.start("a", f"{APP}:read", {"address": f"a@{seed}", "is_restart": True})
            assert (await again.reported("pears", timeout=TIMEOUT))["pears"] == 7


async def test_the_first_node_of_a_local_cluster_does_not_wait(long_wait):
    async with LocalCluster(1) as cluster:
        assert not cluster["a"].ring.awaits_callers
        assert (await cluster.restart("a")).ring.awaits_callers


async def test_the_first_node_of_a_process_cluster_does_not_wait():
    async with ProcessCluster(1, app=f"{APP}:report_wait") as cluster:
        assert not (await cluster["a"].reported("awaits_callers", timeout=TIMEOUT))["awaits_callers"]


async def test_an_isolated_actor_does_not_wait(long_wait):
    async with isolated(Probe(), key="ada") as probe:
        assert not await probe.call(Probe.awaits_callers)


async def test_a_group_does_not_wait(long_wait, tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    async with Node("shop") as node:
        assert not node.ring.awaits_callers
