"""The demo waits longer for a start than for a check, unless a process has exited. The processes here are stand-ins."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest

from clusterkit.cli.demo.cluster import DemoCluster, Listed
from clusterkit.cli.demo.process import Broken

pytestmark = pytest.mark.simulation(seed=1)

TIMEOUT = 0.5
STAGES = ("listening", "answering", "joined")


@pytest.fixture
def delayed(tmp_path, monkeypatch):
    """Make a cluster of alpha and bravo, in which bravo reaches one stage late, and one process may exit first."""

    def make(stage, delay, dying=None):
        cluster, loop = DemoCluster(tmp_path, 2, "cookie", TIMEOUT), asyncio.get_running_loop()
        members = {node.name: Listed(1, 1, "alive") for node in cluster.nodes}
        answering = set()

        def reach(name, reached, action, *arguments):
            if (name, reached) != ("bravo", stage):
                action(*arguments)
            elif delay < inf:
                loop.call_later(delay, action, *arguments)

        async def spawn(*command, **_):
            name = command[command.index("start") + 1].partition("@")[0]
            process = SimpleNamespace(pid=name, returncode=None)
            cluster.watch.views[name] = {}
            reach(name, "listening", (tmp_path / f"{name}.log").write_text, f"{name} listens on 127.0.0.1:1\n")
            reach(name, "answering", answering.add, name)
            reach(name, "joined", cluster.watch.views[name].update, members)
            if name == dying:
                loop.call_later(TIMEOUT / 2, setattr, process, "returncode", 7)
            return process

        async def request(node, *_):
            if node.name not in answering:
                raise Broken(f"a request to {node.name} failed")
            return {"value": node.pid}

        monkeypatch.setattr(asyncio, "create_subprocess_exec", spawn)
        monkeypatch.setattr(cluster, "request", request)
        monkeypatch.setattr(cluster.watch, "follow", lambda _: None)
        return cluster

    return make


@pytest.mark.parametrize("stage", STAGES)
async def test_a_start_may_take_longer_than_a_check(delayed, stage):
    cluster, started = delayed(stage, 4 * TIMEOUT), []
    await cluster.start(started.append)
    assert started == cluster.nodes
    assert list(cluster.watch.views["bravo"]) == ["alpha", "bravo"]


@pytest.mark.parametrize("stage", STAGES)
async def test_a_start_that_hangs_fails_in_the_end(delayed, stage):
    with pytest.raises(Broken, match="bravo"):
        await delayed(stage, inf).start()


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("dying", ["alpha", "bravo"])
async def test_an_exit_is_reported_without_waiting_for_the_start(delayed, stage, dying):
    with pytest.raises(Broken, match=f"{dying} exited .* 7"):
        await asyncio.wait_for(delayed(stage, inf, dying).start(), TIMEOUT)
