"""Test clusters have locks of their own, and leave the user's folder alone."""

import pytest

from clusterkit import Config, GenServer, call
from clusterkit.testing import LocalCluster, ProcessCluster, isolated

APP = "tests.integration.testing.test_cluster_files:app"


@pytest.fixture(autouse=True)
def users_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    yield
    assert not list(tmp_path.iterdir())


async def job():
    pass


class Worker(GenServer):
    @call
    async def work(self) -> bool:
        return await self.node.once("job", job)


async def app(node):
    await node.start(Worker(), name="worker")


@pytest.mark.parametrize("config", [None, Config(voters=["a", "b", "c"])], ids=["default", "voters"])
async def test_each_local_cluster_remembers_its_own_jobs(config):
    async with LocalCluster(3, config=config) as one, LocalCluster(3, config=config) as two:
        assert await one["a"].once("job", job)
        assert await two["a"].once("job", job)
        assert not await (await one.restart("a")).once("job", job)


async def test_a_process_cluster_shares_its_locks_only_with_its_observer():
    for _ in range(2):
        async with ProcessCluster(1, app=APP) as cluster, cluster.observer() as node:
            assert await node.ref(Worker, "worker", on="a").with_(timeout=60).call(Worker.work)
            assert not await node.once("job", job)


async def test_an_isolated_actor_by_key_has_locks_of_its_own():
    for _ in range(2):
        async with isolated(Worker(), key="ada") as worker:
            assert await worker.call(Worker.work)
