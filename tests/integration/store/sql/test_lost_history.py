"""Members that move to an older copy of their database, as in a failover to a lagging standby."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from clusterkit import KeyPut, LockLost, NoQuorum, Resynced, Synced, connect, job
from clusterkit.services.locks.database import DatabaseRegisters
from clusterkit.services.locks.registers import Versioned
from tests.integration.keyed.sql.test_partitioned_actors import Account
from tests.integration.store.sql.test_copies import at_port, copy_of, member, movable_member
from tests.integration.store.sql.test_postgres import Wire
from tests.support.nodes import COOKIE, QUICK, eventually
from tests.support.postgres import TIMEOUT, database_name, run_postgres

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server():
    with run_postgres() as running:
        yield running


@pytest.fixture
def url(server):
    url = server.new_database(options="?sslmode=disable")
    yield url
    server.sql(f"DROP DATABASE {database_name(url)} WITH (FORCE)")  # keeps the next copy small


async def alone(node):
    await node.ring.join("test", alone=True, wait=False)
    return node


@pytest.mark.parametrize("later", [1, 2, 5])
async def test_a_watch_starts_again_however_far_the_new_history_is(server, url, later):
    async with movable_member("a", url, server) as (node, move), asyncio.timeout(TIMEOUT):
        await alone(node)
        async with copy_of(server) as copy, node.store("s").watch() as changes:
            for key in "xy":
                await node.store("s").put(key, "lost")
            assert [type(await anext(changes)) for _ in range(3)] == [Synced, KeyPut, KeyPut]
            async with member("b", at_port(url, server, copy.port)) as other:
                await alone(other)
                for number in range(later):
                    await other.store("s").put(str(number), "new")
            move(copy)
            assert await anext(changes) == Resynced()
            assert [(await anext(changes)).key for _ in range(later)] == list(map(str, range(later)))
            assert await anext(changes) == Synced()


@pytest.mark.parametrize("holder", ["member", "client"])
async def test_locks_are_repaired(server, url, holder):
    tokens = {}

    async def hold(node, name):
        async with node.lock(name) as lock:
            tokens[name] = lock.token
            await asyncio.Event().wait()

    async with movable_member("a", url, server) as (node, move), asyncio.timeout(TIMEOUT), AsyncExitStack() as stack:
        await alone(node)
        if holder == "client":
            node = await stack.enter_async_context(connect(node.id.address, cookie=COOKIE, config=QUICK))  # noqa: PLW2901
        kept, released = (asyncio.create_task(hold(node, name)) for name in ("kept", "released"))
        await eventually(lambda: len(tokens) == 2)
        async with copy_of(server) as copy:
            released.cancel()
            async with node.lock("released"):
                pass
            for _ in range(3):
                async with node.lock("acquired"):
                    pass
            acquired = asyncio.create_task(hold(node, "acquired"))
            await eventually(lambda: len(tokens) == 3)
            move(copy)
            with pytest.raises(LockLost, match="failover"):
                await acquired
            async with node.lock("acquired") as lock:
                assert lock.token > tokens["acquired"]
            async with node.lock("released"):
                assert not kept.done()
            kept.cancel()
            await asyncio.wait([kept, released])


async def test_a_register_with_the_same_version_and_another_value_is_not_replaced(database):
    [node] = await database.start()
    registers = DatabaseRegisters(node.database)
    _, seen = await registers.change("key", await registers.read("key"), b"new", durable=True)
    assert await registers.change("key", Versioned(seen.version, b"lost"), None, durable=True) == (False, seen)


async def test_a_job_whose_outcome_was_lost_runs_again_and_gives_its_slot_back(server, url):
    runs, may_end = [], asyncio.Event()

    @job(cluster_concurrency=1)
    async def report() -> int:
        runs.append(1)
        await may_end.wait()
        return len(runs)

    async with movable_member("a", url, server) as (node, move), asyncio.timeout(TIMEOUT):
        (await alone(node)).jobs.work(report)
        handle = await node.jobs.enqueue(report)
        await eventually(lambda: runs)
        async with copy_of(server) as copy:
            may_end.set()
            assert await handle.result() == 1
            move(copy)
            assert await handle.result() == 2


async def test_an_actor_continues_from_the_stored_state(server, url):
    async with movable_member("a", url, server) as (node, move), asyncio.timeout(TIMEOUT):
        account = (await alone(node)).actors(Account)["ada"]
        await account.set(1)
        async with copy_of(server) as copy:
            await account.set(2)
            async with member("b", at_port(url, server, copy.port)) as other:
                await (await alone(other)).store("s").put_many(dict.fromkeys("abcdefgh", "overtakes the lost history"))
            move(copy)
            while await account.read() != 1:
                await asyncio.sleep(0.05)
            assert await account.add() == 2


async def test_a_write_that_waits_for_the_former_server_moves_to_the_new_one(server, url):
    wire = Wire(server.port)
    async with await asyncio.start_server(wire.serve, "127.0.0.1", 0) as listener, asyncio.timeout(TIMEOUT):
        try:
            async with member("a", at_port(url, server, listener.sockets[0].getsockname()[1])) as node:
                store = (await alone(node)).store.find("s", None, 10 * TIMEOUT)
                async with copy_of(server) as copy:
                    wire.fault = "silence"
                    writing = asyncio.create_task(store.put("trigger", "payload"))
                    await eventually(lambda: wire.is_answered)
                    wire.port = copy.port
                    while not writing.done():  # each abandoned statement leads to a new connection
                        with suppress(NoQuorum):
                            await node.database.query("SELECT pg_sleep(5)", timeout=1)
                    assert await writing == (await store.item("trigger")).version
        finally:
            for task in wire.tasks:
                task.cancel()
            await asyncio.wait(wire.tasks)
