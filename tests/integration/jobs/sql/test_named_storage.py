"""Jobs, saved schedules and `once` need a storage that the program has named, and last as long as it does."""

import asyncio
import shutil
import sys
from dataclasses import replace

import pytest

from clusterkit import ConfigError, Node, connect, job, sync, web
from clusterkit.services.locks import finished_file
from clusterkit.services.store.named_storage import IMPLIED
from clusterkit.testing import LocalCluster
from tests.support.nodes import QUICK, eventually

PATIENT = replace(QUICK, lock_lease=600.0, call_timeout=60.0)


@job
async def double(number: int) -> int:
    return 2 * number


async def nothing():
    pass


async def work(node):
    node.jobs.work(double)


USES = {
    "enqueue": lambda cluster: cluster.jobs.enqueue(double, 1),
    "enqueue_many": lambda cluster: cluster.jobs.enqueue_many(double, [(1,), (2,)]),
    "save_schedule": lambda cluster: cluster.jobs.save_schedule("nightly", double, "0 3 * * *", args=[1]),
    "once": lambda cluster: cluster.once("mail", nothing),
}
OF_MEMBERS = {"work": work, "cron": lambda node: node.jobs.cron(double, "0 3 * * *", args=[1])}


@pytest.fixture(autouse=True)
def _outside_of_tests(monkeypatch):
    monkeypatch.delenv(IMPLIED)


@pytest.mark.quick
@pytest.mark.parametrize("use", [*USES, *OF_MEMBERS])
async def test_a_node_without_a_storage_refuses_and_names_the_remedies(use):
    async with Node("shop", config=PATIENT) as node:
        with pytest.raises(ConfigError, match=r'database="sqlite:///.*database="memory"'):
            await (USES | OF_MEMBERS)[use](node)
        assert await node.jobs.counts() == []
        async with node.lock("invoice"):
            await node.store("carts").put("ada", 1)


@pytest.mark.parametrize("use", USES)
async def test_its_clients_are_refused_too(use):
    async with Node("shop", config=PATIENT), connect("shop", config=PATIENT) as client:
        with pytest.raises(ConfigError, match="no storage"):
            await USES[use](client)


def test_blocking_code_is_refused_too():
    with sync.Node("shop") as node:
        with pytest.raises(ConfigError, match="no storage"):
            node.jobs.enqueue(double, 1)
        with pytest.raises(ConfigError, match="no storage"):
            node.once("mail", print)


def test_a_lifespan_cannot_name_memory_after_blocking_code_has_opened_the_node():
    group = "never-served"  # only a group's first lifespan in a process is refused
    with sync.Node(group), pytest.raises(ConfigError, match="without the database="):
        web.lifespan(group, database="memory")


@pytest.mark.parametrize("way", ["argument", "variable", "state_dir"])
async def test_a_named_storage_serves_members_and_clients(way, tmp_path, monkeypatch):
    settings = {"argument": {"database": "memory"}, "variable": {}, "state_dir": {"state_dir": tmp_path / "state"}}[way]
    if way == "variable":
        monkeypatch.setenv("CLUSTERKIT_DATABASE", "memory")
    async with Node("shop", config=PATIENT, **settings) as node, connect("shop", config=PATIENT) as client:
        node.jobs.work(double)
        assert await (await client.jobs.enqueue(double, 4)).result(timeout=30) == 8
        assert [await client.once("mail", nothing), await node.once("mail", nothing)] == [True, False]


@pytest.mark.parametrize("database", [None, "memory"])
async def test_only_a_group_that_has_not_chosen_memory_is_warned_when_its_data_ends(database, caplog):
    async with Node("shop", database=database, config=PATIENT) as node:
        await node.store("carts").put("ada", 1)
    assert ("only in its memory" in caplog.text) == (database is None)


async def test_a_test_cluster_implies_memory():
    async with LocalCluster(1) as cluster:
        for use in USES.values():
            assert await use(cluster.running[0])


async def test_a_script_can_enqueue_while_a_member_with_a_state_directory_runs(tmp_path):
    async with Node("shop", state_dir=tmp_path / "state", config=PATIENT) as site:
        site.jobs.work(double)
        await site.store("carts").put("ada", 1)
        async with Node("shop", config=PATIENT) as script:
            assert await (await script.jobs.enqueue(double, 4)).result(timeout=30) == 8


@pytest.mark.quick
async def test_in_memory_a_finished_job_lasts_exactly_as_long_as_the_stores():
    async def seed(node):
        has_run = await node.once("seed", lambda: node.store("settings").put("currency", "EUR"), thread=False)
        assert await node.store("settings").get("currency") == "EUR"
        return has_run

    for _ in range(2):
        first = await Node("shop", database="memory", config=PATIENT).open()
        assert await first.locks.state("seed") == "free"
        async with Node("shop", database="memory", config=PATIENT) as second:
            assert [await seed(first), await seed(second)] == [True, False]
            await first.aclose()
            assert not await seed(second)
            assert await second.store.names() == [("settings", 3)]


async def test_a_script_in_memory_sees_the_finished_jobs_of_a_stopped_site(tmp_path):
    async with Node("shop", state_dir=tmp_path / "state", config=PATIENT) as site:
        await site.once("mail", nothing)
    async with Node("shop", database="memory", config=PATIENT) as script:
        assert not await script.once("mail", nothing)


@pytest.mark.quick
async def test_a_site_restores_its_finished_jobs_before_it_uses_a_lock(tmp_path, monkeypatch, caplog):
    async with Node("shop", state_dir=tmp_path / "state", config=PATIENT) as site, site.lock("report") as lock:
        await site.once("mail", nothing)
        token = lock.token
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "new container"))
    async with Node("shop", state_dir=tmp_path / "state", config=PATIENT) as site:
        await eventually(site.locks.place.describe)
        async with Node("shop", database="memory", config=PATIENT) as script, script.lock("report") as lock:
            assert not await script.once("mail", nothing)
            assert lock.token > token
    assert [record for record in caplog.records if record.name == "clusterkit.locks"] == []


async def test_a_directory_of_0_12_gets_its_copy_at_the_next_start(tmp_path):
    copy = tmp_path / "state" / finished_file.FILE
    async with Node("shop", state_dir=tmp_path / "state", config=PATIENT) as site:
        await site.once("mail", nothing)
    copy.unlink()
    async with Node("shop", state_dir=tmp_path / "state", config=PATIENT):
        await eventually(
            lambda: copy.exists() and b"mail" in b"".join(map(type(copy).read_bytes, copy.parent.glob("*.sqlite*")))
        )


CHILDREN = """
import asyncio, sys
from clusterkit import Node

async def setup(node):
    await node.once("mail", lambda: print("sent", flush=True))

async def main():
    async with Node("shop", state_dir="state") as node:
        await node.start_processes(setup, 1)

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
async def test_the_job_of_a_child_is_kept_in_the_directory_of_its_parent(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(CHILDREN)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "container"))
    printed = []
    for _ in range(2):
        process = await asyncio.create_subprocess_exec(sys.executable, "shop.py", cwd=tmp_path, stdout=-1)
        printed.append(((await process.communicate())[0], process.returncode))
        shutil.rmtree(tmp_path / "container")
    assert printed == [(b"sent\n", 0), (b"", 0)]
