"""Sites of one group on one machine, each with its own state directory, are kept apart."""

import asyncio
import json
import os
import shutil
import sys
from asyncio.subprocess import PIPE
from contextlib import closing

import pytest

from clusterkit import ConfigError, NoQuorum
from clusterkit.core.disk.local_group import LockedFile
from clusterkit.core.disk.sites import Program, Site, SiteFile
from clusterkit.core.gossip.groups import site_check
from tests.integration.support.group_workers import Workers, contents, read_line, wait_until_replicated
from tests.support.nodes import eventually


@pytest.fixture
async def workers(tmp_path, monkeypatch):
    workers = Workers(tmp_path, monkeypatch)
    (tmp_path / "elsewhere").mkdir()
    yield workers
    await workers.aclose()


async def fill(workers, directory):
    node = await workers.node(directory)
    await node.store("carts").put("site", directory)
    return node


def run_as(monkeypatch, pid, parent=1):
    monkeypatch.setattr(site_check, "Program", lambda *_: Program(pid, parent))


async def test_two_directories_with_stores_are_not_merged(workers):
    await (await fill(workers, "staging")).aclose()
    production = await fill(workers, "production")
    results = await asyncio.gather(*(workers.node("staging") for _ in range(3)), return_exceptions=True)
    for error in results:  # also the workers that only wait for the directory
        assert isinstance(error, ConfigError)
        assert all(word in str(error) for word in ("staging", "production", "CLUSTERKIT_LOCAL_DIR"))
    assert (len(production.ring), await contents(production)) == (1, {"site": "production"})
    await production.aclose()
    assert await contents(await workers.node("staging")) == {"site": "staging"}


async def test_of_two_sites_that_start_together_one_is_refused(workers):
    for name in "ab":
        await (await fill(workers, name)).aclose()
    results = await asyncio.gather(*map(workers.node, "ab"), return_exceptions=True)
    assert sum(isinstance(result, ConfigError) for result in results) == 1


async def test_the_advice_keeps_two_sites_apart(workers, monkeypatch, tmp_path):
    await (await fill(workers, "staging")).aclose()
    production = await fill(workers, "production")
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local of staging"))
    assert await contents(await workers.node("staging")) == {"site": "staging"}
    assert await contents(production) == {"site": "production"}


async def test_a_test_with_a_new_directory_joins_only_from_the_same_folder(workers, monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        run_as(patch, 0)
        server = await fill(workers, "state")
    with pytest.raises(ConfigError, match="symbolic link"):
        await workers.node("elsewhere/state")
    (tmp_path / "link").symlink_to("elsewhere/state")
    linked = await workers.node("link")
    assert await contents(linked) == await contents(server) == {"site": "state"}
    await wait_until_replicated(server)
    await linked.aclose()
    assert await contents(await workers.node("elsewhere/state")) == {"site": "state"}


async def test_two_new_sites_in_different_folders_do_not_join(workers, monkeypatch):
    run_as(monkeypatch, 2)
    await workers.node("state")
    run_as(monkeypatch, 3)
    with pytest.raises(ConfigError, match="different folders"):
        await workers.node("elsewhere/state")


@pytest.mark.slow
@pytest.mark.parametrize("leave", [None, True])
async def test_more_services_than_copies_restart_in_their_different_folders(workers, monkeypatch, tmp_path, leave):
    directories = [f"{name}/state" for name in "abcde"]
    for name in "abcde":
        (tmp_path / name).mkdir()
    nodes = [await workers.node(directory) for directory in directories]
    await nodes[0].store("carts").put("site", "one")
    await wait_until_replicated(nodes[0])
    await eventually(lambda: all(node.ring.state_directory.stores for node in nodes))
    for pid, (node, directory) in enumerate(zip(nodes, directories, strict=True), 2):
        await node.aclose(leave=leave)
        run_as(monkeypatch, pid)
        nodes[pid - 2] = await workers.node(directory)
        assert await contents(nodes[pid - 2]) == {"site": "one"}

    # All stop, and the one that has stopped first starts first.
    for node in nodes:
        await node.aclose(leave=leave)
    for pid, directory in enumerate(directories, 12):
        run_as(monkeypatch, pid)
        last = await workers.node(directory)
    assert await contents(last) == {"site": "one"}


async def test_a_site_with_a_store_does_not_join_a_new_directory_in_another_folder(workers, monkeypatch):
    await (await fill(workers, "state")).aclose()
    await workers.node("elsewhere/state")
    run_as(monkeypatch, 0)
    with pytest.raises(ConfigError, match="different folders"):
        await workers.node("state")


def test_a_site_with_a_store_joins_a_worker_that_does_not_know_its_store_yet(tmp_path):
    with closing(SiteFile(tmp_path, "1")) as first, closing(SiteFile(tmp_path, "2")) as second:
        first.enter(Site("1", "/srv/web/state", Program(2, 1)))
        assert second.enter(Site("2", "/srv/jobs/state", Program(3, 1), ["x"], knows_stores=True)).is_admitted


def test_the_site_of_release_0_12_is_read(tmp_path):
    site = {"key": "1", "path": "/srv/a/state", "program": [2, 1, False, "main.py", "9f"], "stores": ["x"]}
    with closing(LockedFile(tmp_path / "site-1")) as file, closing(SiteFile(tmp_path, "2")) as own:
        os.write(file.fileno(), f"{json.dumps(site)}\n".encode())
        assert not own.enter(Site("2", "/srv/b/state", Program(3, 1), knows_stores=True)).is_admitted


async def test_a_test_joins_the_server_that_it_has_started(workers, monkeypatch):
    with monkeypatch.context() as patch:
        run_as(patch, 0, os.getpid())
        await fill(workers, "state")
    assert await contents(await workers.node("elsewhere/state")) == {"site": "state"}


SERVICE = """
import asyncio, sys
from clusterkit import ConfigError, Node

async def main():
    try:
        async with Node("shop", state_dir="state") as node:
            print(await node.store("carts").increment("starts"), flush=True)
            await node.run_until_signal()
    except ConfigError as error:
        print(error, flush=True)

asyncio.run(main())
"""


@pytest.mark.slow
async def test_a_service_in_another_folder_joins_only_through_a_link(workers, tmp_path):
    async def start(folder, text):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / "main.py").write_text(text)
        process = await asyncio.create_subprocess_exec(sys.executable, "main.py", cwd=tmp_path / folder, stdout=PIPE)
        workers.processes.append(process)
        return await read_line(process)

    assert await start("web", SERVICE) == "1"
    assert "in different folders" in await start("worker", f"{SERVICE}# the worker")
    (tmp_path / "web" / "worker").symlink_to(tmp_path / "worker" / "state")
    assert await start("worker", SERVICE.replace('"state"', repr(str(tmp_path / "web" / "worker")))) == "2"
    assert "checkout/state" in await start("checkout", SERVICE)


async def test_members_with_one_directory_each_join_and_restart(workers, caplog):
    directories = ["one", "two", "elsewhere/three"]
    nodes = [await fill(workers, directories[0]), *[await workers.node(name) for name in directories[1:]]]
    assert sum("now belong to one group" in message for message in caplog.messages) == 2
    await wait_until_replicated(nodes[0])
    await asyncio.gather(*(node.aclose(leave=False) for node in nodes))
    caplog.clear()
    nodes = await asyncio.gather(*map(workers.node, directories))
    assert await contents(nodes[-1]) == {"site": "one"}
    assert "now belong" not in caplog.text


@pytest.mark.slow
async def test_a_killed_site_refuses_nobody(workers):
    await (await fill(workers, "staging")).aclose()
    await (await fill(workers, "production")).aclose()
    process = await workers.process("production")
    with pytest.raises(ConfigError):
        await workers.node("staging")
    process.kill()
    await process.wait()
    assert await contents(await workers.node("staging")) == {"site": "staging"}


async def test_a_site_is_known_again_after_the_folder_of_its_group_was_removed(workers):
    await (await fill(workers, "staging")).aclose()
    folder = (await fill(workers, "production"))._group._place.folder
    shutil.rmtree(folder)
    await eventually(lambda: any(path.stat().st_size for path in folder.glob("site-*")))
    with pytest.raises(ConfigError):
        await workers.node("staging")


async def test_services_in_different_folders_that_share_a_store_start_in_any_order(workers, monkeypatch):
    directories = ["state", "elsewhere/state"]
    nodes = [await fill(workers, directories[0]), await workers.node(directories[1])]
    for order in (directories, directories[::-1]):
        await wait_until_replicated(nodes[0])
        await asyncio.gather(*(node.aclose(leave=False) for node in nodes))
        nodes = []
        for pid, directory in enumerate(order, 2):
            run_as(monkeypatch, pid)
            nodes.append(await workers.node(directory))
        assert await contents(nodes[-1]) == {"site": "state"}


@pytest.mark.parametrize("first", ["real", "test"])
@pytest.mark.parametrize("leave", [None, True])
async def test_a_directory_keeps_its_data_when_an_admitted_one_is_deleted(workers, tmp_path, first, leave):
    nodes = {"real": await fill(workers, "real"), "test": await workers.node("test")}
    await wait_until_replicated(nodes["real"])
    for node in (nodes.pop(first), *nodes.values()):
        await node.aclose(leave=leave)
    shutil.rmtree(tmp_path / "test")
    real = await workers.node("real")
    if first == "real" and leave:  # the other one may have been written to since
        with pytest.raises(NoQuorum):
            await real.store("carts").with_(timeout=0.2).get("site")
        await real.store.recover(await real.store.recovery_plan())
    assert await contents(real) == {"site": "real"}
