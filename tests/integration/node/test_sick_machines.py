"""A node says what is wrong with its disk, its tasks and its address."""

import asyncio
import logging
import shutil
from contextlib import AsyncExitStack, ExitStack

import pytest

from clusterkit import LocalStore, Node, NoQuorum, StoreError
from clusterkit.cli.ask.failure import Failure
from clusterkit.cli.ask.group import find_node
from clusterkit.cli.commands.status import show_status
from clusterkit.core.disk.sqlite import SqliteFile
from clusterkit.runtime import Tasks, failed_tasks
from clusterkit.services.store import exclusive_file
from clusterkit.services.store.exclusive_file import Database
from clusterkit.testing.ports import hold_port
from tests.integration.cli.test_status import look, row, states
from tests.support.nodes import COOKIE, QUICK, eventually


def errors_of(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def test_writes_to_a_removed_directory_are_refused_and_those_to_a_moved_one_are_not(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(exclusive_file, "_CHECK", 0.0)
    node = Node("a@127.0.0.1:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path / "first" / "state")
    (tmp_path / "first").mkdir()
    async with node, LocalStore(tmp_path / "first" / "own") as own:
        await node.ring.join("test")
        stores = node.store("carts"), own
        await asyncio.gather(*(store.increment("ada") for store in stores))
        (tmp_path / "first").rename(tmp_path / "second")
        await asyncio.gather(*(store.increment("ada") for store in stores))
        assert (errors_of(caplog), states(await look(node))["persistence"]) == ([], "ok")
        shutil.rmtree(tmp_path / "second")
        assert [await store.increment("ada") for store in stores] == [3, 3]
        refused, read = await asyncio.gather(stores[0].put("ada", 4), stores[0].get("ada"), return_exceptions=True)
        assert (type(refused), read) == (StoreError, 3)
        assert "store export" in str(refused)
        assert (await node.store.export(tmp_path / "rescued")).keys == 1
        with pytest.raises(StoreError, match="was removed"):
            await own.put("ada", 4)
        assert [item async for item in own.items()] == [("ada", 3)]
        of_node, of_own = errors_of(caplog)
        assert "store export" in of_node
        assert str(tmp_path / "first" / "own") in of_own
        [problem] = row(report := await look(node), "persistence")["problems"]
        assert "store export" in problem["command"]
        assert not report["well"]


async def test_writes_continue_after_a_file_system_has_briefly_reported_a_removal(tmp_path, monkeypatch):
    monkeypatch.setattr(exclusive_file, "_CHECK", 0.0)
    node = Node("a@127.0.0.1:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path / "state")
    async with node, LocalStore(tmp_path / "own") as own:
        for store in (node.store("carts").with_(timeout=60), own):
            await store.put("ada", 1)
            with monkeypatch.context() as patch:
                patch.setattr(SqliteFile, "is_removed", True)
                await store.put("ada", 2)
                with pytest.raises(StoreError, match="was removed"):
                    await store.put("ada", 5)
            assert await store.increment("ada") == 3


async def test_a_member_whose_directory_is_removed_takes_writes_while_another_has_a_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(exclusive_file, "_CHECK", 0.0)
    a, b = (Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path / name) for name in "ab")
    async with a, b:
        await a.ring.join("test")
        await b.ring.join("test", [a.id.address])
        carts = a.store("carts").with_(timeout=60)
        await carts.put("ada", 0)
        shutil.rmtree(tmp_path / "a")
        for key in "abcdefgh":
            await carts.put(key, 1)
        assert a.store.backend.service.member.file.is_removed


async def test_status_names_full_disks_and_does_not_advise_giving_them_up(tmp_path, monkeypatch):
    write = Database.write

    def fill_up(database, *statements, **options):
        if database.path.parent.name != "a":
            raise StoreError("no space left", reason="full")
        write(database, *statements, **options)

    async with AsyncExitStack() as stack:
        nodes = [Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path / name) for name in "abc"]
        for node in nodes:
            await node.open()
            stack.push_async_callback(node.aclose, leave=False)
            await node.ring.join("test", [] if node is nodes[0] else [nodes[0].id.address])
        carts = nodes[0].store("carts")
        await carts.put("ada", 1)
        async with asyncio.timeout(60):
            while not (await nodes[0].store.status()).can_stop:
                await asyncio.sleep(0.05)
        monkeypatch.setattr(Database, "write", fill_up)
        with pytest.raises(NoQuorum):
            await carts.with_(timeout=1).put("ada", 2)
        await eventually(lambda: len(nodes[0].store.backend.service.member.view.failed) == 2)
        async with asyncio.timeout(60):
            while "disk of b, c" not in row(report := await look(nodes[0]), "stores")["text"]:
                await asyncio.sleep(0.05)
        assert not report["well"]
        assert "recover" not in show_status(report)


async def test_status_names_each_dead_task_until_its_owner_closes(start_node):
    async def fail(error):
        raise error

    node, tasks, checked = await start_node("a"), Tasks("node/a"), Tasks("checked", logged=False)
    ended = [tasks.spawn(fail(MemoryError()), "cookies"), tasks.spawn(fail(KeyError()), "seeds")]
    await asyncio.gather(*ended, checked.spawn(fail(OSError()), "request"), return_exceptions=True)
    report = await look(node)
    first, second = (problem["what"] for problem in row(report, "own tasks")["problems"])
    assert all(word in first for word in ("node/a/cookies", "MemoryError"))
    assert "node/a/seeds" in second
    assert report["well"]

    async def on_another_loop():
        return failed_tasks()

    assert await asyncio.to_thread(asyncio.run, on_another_loop()) == {}
    await tasks.aclose()
    assert "own tasks" not in states(await look(node))


@pytest.fixture
def ports(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    with ExitStack() as stack:
        yield [stack.enter_context(hold_port()).getsockname()[1] for _ in range(4)]


async def test_a_node_whose_port_is_not_published_creates_no_store_until_it_meets_a_seed(ports):
    announced, inner, other, stopped = (f"127.0.0.1:{port}" for port in ports)
    async with Node(f"a@{announced}", cookie=COOKIE, config=QUICK, listen=inner) as node:
        await node.ring.join("test", [announced, other, stopped], alone=True)
        with pytest.raises(NoQuorum, match="port is published"):
            await node.store("numbers").with_(timeout=0.2).increment("invoice")
        async with Node(f"b@{other}", cookie=COOKIE, config=QUICK) as second:
            await second.ring.join("test")
            await eventually(lambda: node.ready)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize("is_group", [False, True])
async def test_the_first_node_on_a_laptop_starts_alone(ports, host, is_group):
    seeds = [f"{host}:{port}" for port in ports]
    options = {"seeds": seeds, "listen": f"0.0.0.0:{ports[0]}"} if is_group else {}
    async with Node("shop" if is_group else f"a@{seeds[0]}", cookie=COOKIE, config=QUICK, **options) as node:
        if not is_group:
            await node.ring.join("test", seeds, alone=True)
        assert await node.store("numbers").with_(timeout=60).increment("invoice") == 1


async def test_the_command_line_says_that_a_running_group_cannot_be_reached(ports):
    announced, inner, *_ = (f"127.0.0.1:{port}" for port in ports)
    async with Node("shop", cookie=COOKIE, seeds=[announced], advertise=announced, listen=inner):
        with pytest.raises(Failure) as raised:
            await find_node("shop", {"expect": None}, COOKIE.encode(), 30.0)
    assert "port is published" in raised.value.hint
