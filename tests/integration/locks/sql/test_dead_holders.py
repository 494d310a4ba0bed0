"""The locks of a killed member or client are shown until its lease ends, and can be freed, on each lock backend."""

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack

import pytest

import clusterkit
from clusterkit import Config, Node
from clusterkit.testing import Processes
from tests.simulation.admin.test_dashboard import anyone, tab_of
from tests.support import forked
from tests.support.etcd import run_etcd
from tests.support.nodes import COOKIE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
TIMEOUT = 120.0


async def listed_by_command(node):
    words = "-p", node.id.port, "--json", "--timeout", TIMEOUT, "locks"
    environment = os.environ | {"CLUSTERKIT_COOKIE": COOKIE}
    process = await forked.start(
        sys.executable, "-m", "clusterkit", *map(str, words), stdout=PIPE, stderr=PIPE, env=environment
    )
    printed, errors = await process.communicate()
    assert process.returncode == 0, errors
    return {
        lock["name"]: [holder["node"] for holder in lock["holders"]] for lock in json.loads(printed)["data"]["locks"]
    }


@pytest.mark.parametrize("backend", ["file", "sqlite", "postgresql", "etcd", "voters"])
async def test_the_locks_of_a_dead_holder_are_shown_and_freed(backend, make_storage, tmp_path):
    async with AsyncExitStack() as stack:
        config = {"lock_lease": 8.0, "call_timeout": 30.0, "watchdog": None}
        if backend == "etcd":
            config["etcd"] = await stack.enter_async_context(run_etcd(tmp_path))
        if backend == "voters":
            config["voters"] = ["a", "b", "c"]
        storage = make_storage(backend if backend in ("sqlite", "postgresql") else "disk")

        a, b = [
            await stack.enter_async_context(
                Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=Config(**config), **storage.settings(name))
            )
            for name in "ab"
        ]
        await a.ring.join("test")
        await b.ring.join("test", [a.id.address])
        processes = await stack.enter_async_context(Processes())
        given = {"config": config, "cookie": COOKIE, "storage": storage.settings("c"), "seed": a.id.address}
        holder = await processes.start("c", "tests.integration.locks.sql.lock_holder:hold", given)
        await holder.reported("holds", timeout=TIMEOUT)

        assert await listed_by_command(a) == {"freed": ["c"], "listed": ["c"], "permits": ["c"]}
        async with tab_of(clusterkit.dashboard.app(a, authorize=anyone)) as tab:
            shown = {row["name"]: row["token"] for row in (await tab.view("locks"))["rows"]}
        holder.kill()
        await holder.ended()

        # Nobody looks at the locks now. On one machine the exit is seen, and elsewhere the members count the lease.
        if backend not in ("file", "sqlite"):
            registers = (await a.locks.client()).registers
            async with asyncio.timeout(TIMEOUT):
                while any([(await registers.read(key)).value for key in await registers.keys("session/c/", 9)]):
                    await asyncio.sleep(0.2)

        async with tab_of(clusterkit.dashboard.app(b, authorize=anyone, allow_changes=True)) as tab:
            await tab.until(lambda answer: answer["cluster"]["data"])
            assert await tab.change("free", "freed", token=shown["freed"]) == (200, "The lock was freed.")
            status, text = await tab.change("free", "freed", token=shown["freed"])
            assert (status, "no longer held" in text) == (409, True)
            assert await listed_by_command(b) == {}
            assert (await tab.view("locks"))["rows"] == []
        async with b.lock("freed", timeout=0), a.lock("listed", timeout=0) as lock:
            assert lock.token > int(shown["listed"])


async def test_the_lease_of_a_killed_client_ends_although_nobody_looks(tmp_path):
    node = Node("a@127.0.0.1:0", cookie=COOKIE, database=f"sqlite:///{tmp_path}/shop.db")
    async with node, Processes() as processes:
        await node.ring.join("test")
        given = {"cookie": COOKIE, "seed": node.id.address}
        holder = await processes.start("client", "tests.integration.locks.sql.lock_holder:hold_as_client", given)
        await holder.reported("holds", timeout=TIMEOUT)
        registers = (await node.locks.client()).registers
        [session] = await registers.keys("session/", 9)

        holder.kill()
        async with asyncio.timeout(TIMEOUT):
            while (await registers.read(session)).value:
                await asyncio.sleep(0.2)
        assert await listed_by_command(node) == {}
