"""What holds for SQLite and PostgreSQL alike, beyond the contract of all storages."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from contextlib import suppress

import pytest

from clusterkit import ClusterError, KeyPut, Node, Resynced, Synced, UsageError
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql import dialect, feed, plan
from clusterkit.services.store.sql.dialect import CommitAttempt
from tests.support import forked
from tests.support.carts import Cart
from tests.support.nodes import QUICK, eventually


async def until_true(check):
    async with asyncio.timeout(60):
        while not await check():
            await asyncio.sleep(0.02)


async def test_many_workers_create_the_tables_together(database):
    nodes = [Node("shop", config=QUICK, database=database.url) for _ in range(8)]
    database.nodes += nodes
    await asyncio.gather(*(node.open() for node in nodes))
    await asyncio.gather(
        *(node.store("s", copies=1 + place % 3).put(str(place), 1) for place, node in enumerate(nodes))
    )
    assert len([key async for key, _ in nodes[0].store("s", copies=5).items()]) == 8
    status = await nodes[0].store.status()
    assert (status.keys, status.can_stop) == (8, True)


async def test_values_expire_while_nothing_runs(database):
    [node] = await database.start()
    await node.store("sessions").put("short", 1, ttl=0.3)
    await node.store("sessions").put("long", 2, ttl=1e308)
    store = node.store("sessions")
    await database.stop()
    with pytest.raises(UsageError):
        await store.get("long")
    await asyncio.sleep(0.35)
    [node] = await database.start()
    assert [item async for item in node.store("sessions").items()] == [("long", 2)]
    assert await node.store("sessions").get("short") is None


async def test_the_mesh_wakes_a_watcher_without_the_poll(database, monkeypatch):
    monkeypatch.setattr(feed, "_POLL", 3_600)
    one, two = await database.start(2)
    async with two.store("stock").watch() as changes, asyncio.timeout(60):
        assert await anext(changes) == Synced()
        for number in range(3):
            await one.store("stock").put("pears", number)
            assert (await anext(changes)).value == number


async def test_the_poll_finds_the_writes_of_another_ring(database):
    [one], [two] = await database.start(group="blue"), await database.start(group="green")
    async with two.store("stock").watch() as changes, asyncio.timeout(60):
        version = await one.store("stock").put("pears", 1)
        assert [await anext(changes), await anext(changes)] == [Synced(), KeyPut("pears", 1, version)]


async def test_two_activations_of_one_actor_cannot_both_commit(database):
    [one], [two] = await database.start(group="blue"), await database.start(group="green")  # each runs every key
    counts = []

    async def add(cart):
        for _ in range(20):
            with suppress(ClusterError):
                counts.append(await cart.add("pear"))

    await asyncio.gather(add(one.actors(Cart)["ada"]), add(two.actors(Cart)["ada"]))
    assert sorted(counts) == list(range(1, len(counts) + 1))
    await database.stop()
    [node] = await database.start()
    assert await node.actors(Cart)["ada"].read() == {"pear": len(counts)}


async def test_history_is_trimmed_and_a_watcher_behind_it_starts_again(database, monkeypatch):
    monkeypatch.setattr(feed, "_POLL", 3_600)
    monkeypatch.setattr(dialect, "OLD_CHANGES", dialect.OLD_CHANGES.replace(str(dialect.KEPT_CHANGES), "0"))
    for name, value in {"KEPT_CHANGES": -1, "KEPT_REQUESTS": 10, "TRIM_STEP": 7}.items():
        monkeypatch.setattr(dialect, name, value)
    [one], [two] = await database.start(group="blue"), await database.start(group="green")
    async with two.store("stock").watch() as changes, asyncio.timeout(60):
        assert await anext(changes) == Synced()
        for number in range(40):
            version = await one.store("stock").put("pears", number)

        async def is_trimmed():
            [(newest, first_change, first_request, _)] = await one.database.query(dialect.HISTORY)
            return first_change == newest == 40 and 20 < first_request <= 30

        await until_true(is_trimmed)
        two.store.backend.wake(-1)
        assert [await anext(changes) for _ in range(3)] == [Resynced(), KeyPut("pears", 39, version), Synced()]


async def test_tokens_keep_growing_after_free_locks_are_removed(database, monkeypatch):
    monkeypatch.setattr(plan, "_KEEP_FREE", 0.0)
    one, two = await database.start(2)
    tokens = []
    for node in (one, two, one):
        async with node.lock("report") as lock:
            tokens.append(lock.token)

        async def is_removed():
            return all(key is None for key, _ in await one.database.query(dialect.EXPIRED_SINCE, 0.0))

        await until_true(is_removed)
    assert tokens == sorted(set(tokens))


async def test_a_plan_is_not_committed_when_what_it_read_has_changed(database):
    [node] = await database.start()
    store, opened = node.store("s"), node.database

    async def commits(kind, meanwhile, **fields):
        operation = KeyOperation(kind, 0, "s\0key", b"\x01", request=opened.new_request(), **fields)
        made = plan.Plan([operation], await opened._batches.load(plan.keys_to_read([operation]), []))
        assert made.changes
        await meanwhile()
        return await opened._dialect.commit(made, CommitAttempt(opened.new_request()))

    assert not await commits("put", lambda: store.put("key", 2), version="")
    assert not await commits("put", lambda: store.put("key", 2), version=(await store.item("key")).version)
    assert await commits("delete", lambda: store.put("key", 3))
    await store.put("key", 4)
    assert not await commits("delete", lambda: store.delete("key"))
    assert not await commits("put", lambda: store.put("other", 1, fence=("lock", 9)), fence=("\0s\0lock", 8))
    assert await store.get("key") is None
    await store.put("key", 5)
    made = plan.Plan([KeyOperation("put", 0, "s\0key", b"\x01", request=b"late")], plan.NOTHING_READ)
    made.guards[b"s\0key"], made.valid_until = plan.ANY_VERSION, 1.0
    assert not await opened._dialect.commit(made, CommitAttempt(opened.new_request()))


async def test_closing_ends_watches_and_cancelled_writes_harm_nobody(database):
    [node] = await database.start()
    store = node.store("s")
    writes = [asyncio.create_task(store.put(str(number), number)) for number in range(500)]
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    for write in writes[::2]:
        write.cancel()
    await asyncio.gather(*writes[1::2])
    events = []

    async def watch():
        async with store.watch() as changes:
            async for change in changes:
                events.append(change)  # noqa: PERF401

    watching = asyncio.create_task(watch())
    await eventually(lambda: Synced() in events)
    await database.stop()
    await asyncio.wait_for(watching, 60)
    assert {event.value for event in events[:-1]} >= set(range(1, 500, 2))


async def test_the_portal_keeps_its_keys_in_a_database(database):
    from clusterkit.portal import PortalClient  # noqa: PLC0415

    found = []
    for _ in range(2):
        command = sys.executable, "-m", "clusterkit", "portal", "--listen", "127.0.0.1:0", "--database", database.url
        process = await forked.start(*command, stdout=PIPE)
        try:
            async with PortalClient((await process.stdout.readline()).decode().split()[-1]) as portal:
                found.append(await portal.get("host"))
                await portal.set("host", "busy")
        finally:
            process.kill()
            await process.communicate()
    assert [item and item.value for item in found] == [None, "busy"]


async def test_the_command_line_starts_and_asks_a_node_with_a_database(database, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_COOKIE", "the cookie of the command line")
    [node] = await database.start()
    await node.store("carts").put("ada", 7)
    command = sys.executable, "-m", "clusterkit"
    process = await forked.start(
        *command, "start", "a@127.0.0.1:0", "--ring", "r", "--database", database.url, stdout=PIPE
    )
    try:
        port = (await process.stdout.readline()).decode().rpartition(":")[2].strip()
        asking = await forked.start(*command, "-p", port, "store", "get", "carts", "ada", stdout=PIPE)
        assert b'"value": 7,' in (await asking.communicate())[0]
    finally:
        process.kill()
        await process.communicate()
