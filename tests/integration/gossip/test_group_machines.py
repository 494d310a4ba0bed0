"""The workers of a group on a real machine: its folder, its name, its address and its seed port."""

import asyncio
import shutil
import socket
import sys
from contextlib import AsyncExitStack

import pytest

from clusterkit import AlreadyInRing, Config, Node, NoQuorum
from clusterkit.core.disk.local_group import LocalGroup, running_nodes
from clusterkit.core.gossip.groups import addresses, group
from clusterkit.runtime import resolve
from clusterkit.testing.ports import hold_port
from tests.support.nodes import COOKIE, eventually

BRIEF = Config(call_timeout=0.5)
PATIENT = Config(call_timeout=30)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    return tmp_path / "local"


@pytest.fixture
def port():
    with hold_port("0.0.0.0") as held:  # on each loopback address
        yield held.getsockname()[1]


@pytest.fixture
def on_machine(tmp_path, monkeypatch):
    """Let the nodes that open from now on have another host name and another local folder."""

    def move(name, folder=None):
        monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / (folder or name)))
        for module in (group, addresses):
            monkeypatch.setattr(module, "host_name", lambda: name)

    return move


async def test_a_worker_waits_for_an_unresponsive_worker_that_holds_a_slot():
    silent = LocalGroup.open("shop", COOKIE)
    try:
        async with Node("shop", config=BRIEF) as node:
            assert not node.ready
            with pytest.raises(NoQuorum, match="other workers"):
                await node.store("carts").get("ada", default=None)
            silent.close()
            await eventually(lambda: node.ready, timeout=30)
    finally:
        silent.close()


@pytest.mark.slow
async def test_a_worker_that_has_left_the_ring_is_not_waited_for():
    async with Node("shop") as outside:
        await outside.ring.leave()
        async with Node("shop", config=PATIENT) as node:
            assert await node.store("visits").increment("all") == 1


async def test_workers_that_start_together_create_one_store():
    async def visit(stack):
        node = await stack.enter_async_context(Node("shop", config=PATIENT))
        return await node.store("visits").increment("all")

    async with AsyncExitStack() as stack:
        assert sorted(await asyncio.gather(*(visit(stack) for _ in range(5)))) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("removed", ["", "shop/1", "shop/cookie"])
async def test_a_running_worker_restores_its_folder(folder, removed):
    async with Node("shop") as node:
        before = running_nodes("shop")
        (folder / removed).unlink() if removed else shutil.rmtree(folder)
        await eventually(lambda: (folder / "shop/1").exists() and (folder / "shop/cookie").exists(), timeout=30)
        assert await asyncio.to_thread(running_nodes, "shop") == before == ([str(node.id)], before[1])


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
async def test_a_worker_that_starts_right_after_the_folder_was_removed_finds_the_others(folder):
    async with Node("shop", config=PATIENT) as old:
        await old.store("carts").put("ada", "pear")
        shutil.rmtree(folder)
        async with Node("shop", config=PATIENT) as new:
            assert (new.id.name, await new.store("carts").get("ada")) == ("shop-2", "pear")


async def test_a_machine_stays_a_seed_through_reloads(port, on_machine):
    settings = {"seeds": [f"127.0.0.1:{port}"], "cookie": COOKIE, "config": PATIENT}
    on_machine("web1")
    async with AsyncExitStack() as stack:
        worker = await stack.enter_async_context(Node("shop", listen=f"127.0.0.1:{port}", **settings))
        await worker.store("carts").put("ada", "pear")
        for _ in range(2):
            old, worker = worker, await stack.enter_async_context(Node("shop", listen=f"127.0.0.1:{port}", **settings))
            await old.aclose()
        on_machine("web2")
        async with Node("shop", listen="127.0.0.1:0", **settings) as other:
            assert await other.store("carts").get("ada") == "pear"


@pytest.mark.parametrize(
    "names", [("web.eu.example", "web.us.example"), ("ubuntu", "ubuntu"), ("w" * 58 + "-x7k2", "w" * 58 + "-m9q4")]
)
async def test_machines_with_similar_names_form_one_ring(on_machine, names):
    on_machine(names[0], "first")
    async with Node("shop", listen="127.0.0.1:0", cookie=COOKIE) as first:
        on_machine(names[1], "second")
        async with Node("shop", listen="127.0.0.1:0", seeds=[first.id.address], cookie=COOKIE) as second:
            assert first.id.name != second.id.name
            assert set(second.ring.nodes) == {first.id, second.id}
            await second.ping(first.id)


async def test_workers_advertise_ports_in_step_with_those_that_they_bind(port):
    with socket.create_server(("127.0.0.1", port)):  # as if the first worker had it
        async with Node("shop", listen=f"127.0.0.1:{port}", advertise="localhost:17022", cookie=COOKIE) as node:
            bound = node.kernel.links.acceptor.listener.port
            assert bound > port
            assert node.id.address == f"localhost:{17022 + bound - port}"


async def test_a_seed_that_names_this_machine_as_loopback_is_not_announced(on_machine, monkeypatch):
    async def debian(host, port):
        return [("127.0.1.1", port)] if host == "web1" else await resolve(host, port)

    on_machine("web1")
    monkeypatch.setattr(addresses, "resolve", debian)
    monkeypatch.setattr(addresses, "outward_address", lambda: "10.0.0.1")
    chosen = addresses.Addresses(["web1:7022"], None, None, is_networked=False)
    assert (await chosen.find_host(), chosen.listen_host) == ("10.0.0.1", "0.0.0.0")
    assert await addresses.is_own_loopback_name("web1")
    assert not await addresses.is_own_loopback_name("localhost")


async def test_a_group_stays_on_loopback_without_an_opt_in():
    chosen = addresses.Addresses((), None, None, is_networked=False)
    assert (await chosen.find_host(), chosen.listen_host, list(chosen.ports())) == ("127.0.0.1", "127.0.0.1", [0])


async def test_nodes_with_addresses_meet_through_their_sqlite_file(tmp_path):
    settings = {"cookie": COOKIE, "database": f"sqlite:///{tmp_path}/shop.db"}
    async with Node("a@127.0.0.1:0", **settings) as a, Node("b@127.0.0.1:0", **settings) as b:
        await a.ring.join("shop")
        with pytest.raises(AlreadyInRing):
            await a.ring.join("shop")
        await b.ring.join("shop")
        await eventually(lambda: len(a.ring) == len(b.ring) == 2, timeout=30)


async def test_any_number_of_services_with_their_own_folders_join_on_one_machine(on_machine, port):
    async with AsyncExitStack() as stack:
        nodes = []
        for service in ("site", "worker", "scheduler", "mailer", "reports"):
            on_machine("web", service)
            listen = f"127.0.0.1:{0 if nodes else port}"
            node = Node("shop", seeds=[f"127.0.0.1:{port}"], listen=listen, cookie=COOKIE)
            nodes.append(await stack.enter_async_context(node))
        await eventually(lambda: all(len(node.ring.alive) == 5 for node in nodes))


@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
async def test_machines_that_announce_the_same_address_are_told_to_advertise(on_machine, port, caplog):
    settings = {"advertise": f"127.0.0.1:{port}", "cookie": COOKIE, "config": Config(expected_machines=2)}
    on_machine("web1")
    async with Node("shop", listen=f"127.0.0.2:{port}", **settings):
        on_machine("web2")
        async with Node("shop", listen=f"127.0.0.3:{port}", seeds=[f"127.0.0.2:{port}"], **settings) as second:
            await eventually(lambda: "CLUSTERKIT_ADVERTISE" in second.why_not_ready)
            assert "expected_machines" not in second.why_not_ready
    assert any("CLUSTERKIT_ADVERTISE" in message for message in caplog.messages)
