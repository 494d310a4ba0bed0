"""Children work with their parent's database, TLS, voters and Django project, and run jobs."""

import os
from contextlib import AsyncExitStack
from dataclasses import replace

import psutil
import pytest

from clusterkit import TLS, Node, NoQuorum
from clusterkit.core.transport.own_address import host_name
from tests.certificates import Authority
from tests.integration.node.children.child_app import Room, Worker, forked, plain, serve, serve_rooms, spawned, work
from tests.integration.node.children.family import WAIT, failures, is_running, names, process_of, run, worker_on
from tests.support.nodes import COOKIE, QUICK
from tests.support.postgres import run_postgres

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "postgresql", "state directory"])
def storage(request, tmp_path):
    if request.param == "postgresql":
        with run_postgres() as server:
            yield {"database": server.new_database(options="?sslmode=disable"), "cookie": COOKIE}
    elif request.param == "sqlite":
        yield {"database": f"sqlite:///{tmp_path}/shop.db"}
    else:
        yield {"state_dir": tmp_path / "state"}


async def test_the_state_that_children_save_survives_a_restart(storage):
    tokens = []
    for expected in (1, 2):
        async with Node("shop", config=replace(QUICK, drain_timeout=WAIT), **storage) as node:
            [child] = (await node.start_processes(serve_rooms, 1)).nodes
            pid = await worker_on(node, child).call(Worker.pid)
            assert await node.actors(Room, hold=False)["chess"].move() == (expected, pid)
            tokens.append(await worker_on(node, child).call(Worker.lock, "report"))
    assert tokens[0] < tokens[1]


@pytest.mark.parametrize("address", ["shop", "a@127.0.0.1:0"])
async def test_children_use_the_certificate_of_their_parent(tmp_path, address):
    is_group = address == "shop"
    files = Authority().files(tmp_path, host_name() if is_group else "a")
    tls = TLS.from_files(files.certificate, files.key, files.authority, verify_names=is_group)
    async with Node(address, cookie=COOKIE, tls=tls, config=QUICK) as node:
        if not is_group:
            await node.ring.join("test")
        await node.start_processes(serve, 1)
        assert await node.services.pool(Worker, "workers").call(Worker.pid) != os.getpid()


async def test_children_take_locks_from_the_voters_and_have_no_vote(tmp_path):
    config = replace(QUICK, voters=["shop-1", "shop-2", "shop-3"], lock_lease=600.0)
    async with AsyncExitStack() as stack:
        voters = [
            await stack.enter_async_context(Node("shop", config=config, state_dir=tmp_path / name))
            for name in config.voters
        ]
        parent = voters[0]
        [child] = (await parent.start_processes(serve, 1)).nodes
        async with parent.lock("report") as lock:
            token = lock.token
        assert await worker_on(parent, child).call(Worker.lock, "report") > token
        files = (await process_of(parent, child)).open_files()
        assert not [file for file in files if file.path.startswith(str(tmp_path / "shop-1"))]

        for voter in voters[1:]:
            await voter.aclose(leave=False, drain=False)
        with pytest.raises(NoQuorum):
            async with parent.lock("another", timeout=1):
                pass


async def test_children_run_jobs_on_sqlite_also_in_processes_of_their_own(tmp_path, caplog):
    async with Node("shop", database=f"sqlite:///{tmp_path}/shop.db", config=QUICK) as node:
        [child] = (await node.start_processes(work, 1)).nodes
        process = await process_of(node, child)
        results = [await (await node.jobs.enqueue(kind)).result(timeout=WAIT) for kind in (plain, forked, spawned)]
        assert results[0] == [process.pid]
        assert [psutil.Process(nursery).ppid() for _, nursery in results[1:]] == [process.pid] * 2
        assert await node.store("counts").get("runs") == 3
        assert names(node) == {node.id.name, child.name}
        descendants = process.children(recursive=True)
    assert not any(map(is_running, descendants))
    assert [record.getMessage() for record in caplog.records if record.name == "shop"] == ["forked", "spawned"]
    assert not failures(caplog)


SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["clusterkit.contrib.django", "shop.ShopConfig"]
CACHES = {"default": {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": "shop"}}
CURRENCY = "EUR"
"""
SHOP = """
import os
from django.apps import AppConfig
from django.conf import settings
from django.core.cache import cache
from clusterkit import GenServer, UsageError, call, sync

node = sync.Node("shop")

class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        if "HAS_PARENT" in os.environ:
            cache.set("ready", True)

class Clerk(GenServer):
    @call(thread=True, timeout=60)
    def sell(self) -> str:
        cache.set("sold", cache.get("stock"))
        node.store("orders").put("last", os.getpid())
        return settings.CURRENCY

    @call(thread=True, timeout=60)
    def start_more(self) -> str:
        try:
            node.start_processes(serve, 1)
        except UsageError:
            return "refused"

def serve(child):
    child.allow_start(Clerk)
"""
PROGRAM = """
import os, django
os.environ["DJANGO_SETTINGS_MODULE"] = "shop_settings"
django.setup()
del os.environ["DJANGO_SETTINGS_MODULE"]
os.environ["HAS_PARENT"] = "1"

from django.core.cache import cache
from shop import Clerk, node, serve

async def count_members(member):
    return len(member.ring)

[child] = node.start_processes(serve, 1).nodes
cache.set("stock", 7)
clerk = node.start_on(child, Clerk, timeout=60)
print("result:", clerk.call(Clerk.sell), cache.get("sold"), cache.get("ready"), clerk.call(Clerk.start_more))
print("in the child:", node.store("orders").get("last") != os.getpid())
print("members:", node.run(count_members))
"""


def test_djangos_cache_and_a_blocking_node_are_clients_in_a_child(tmp_path):
    for name, text in {"shop_settings.py": SETTINGS, "shop.py": SHOP, "program.py": PROGRAM}.items():
        (tmp_path / name).write_text(text)
    code, output = run(tmp_path, "program.py")
    assert code == 0, output
    assert "result: EUR 7 True refused\nin the child: True\nmembers: 2\n" in output
