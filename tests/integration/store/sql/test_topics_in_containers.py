"""Topics between members that share only a database."""

import asyncio

import pytest

from clusterkit import Lagged, Node, NoQuorum
from clusterkit.services.store.sql import relay, roster
from clusterkit.services.store.sql.records import Record
from clusterkit.services.topics.batch import SERVER
from tests.conftest import COOKIE
from tests.support.nodes import QUICK, eventually


@pytest.fixture
async def start(make_storage):
    """Return a function that starts a member, which meets no other member by itself."""
    storage = make_storage("postgresql")

    async def start(name):
        node = await Node(f"{name}@127.0.0.1:0", cookie=COOKIE, database=storage.url, config=QUICK).open()
        storage.nodes.append(node)
        await node.ring.join("shop")
        await node.database.roster.flush()
        for other in storage.nodes:
            if not other.kernel.closed:
                await other.database.roster.refresh()
        return node

    return start


async def read(messages, count):
    async with asyncio.timeout(60):
        items = [await anext(messages) for _ in range(count)]
    return [item if isinstance(item, Lagged) else item.value for item in items]


async def stored(node):
    await node.topic.peers.strangers.flush(60)
    return [value async for _, value in node.store(SERVER).items()]


async def test_messages_arrive_once_and_in_order_in_both_directions(site):
    one, other = [await site.stranger(lambda _: None) for _ in range(2)]
    await eventually(lambda: one.database.attendance.unreached and other.database.attendance.unreached)
    for writer, reader, name in ((one, other, "news"), (other, one, "ne*")):
        async with reader.topic(name).subscribe(limit=5_000) as there, writer.topic("news").subscribe() as here:
            await writer.topic("news").publish("first")
            for number in range(3_000):
                writer.topic("news").publish_nowait(number, exclude=here)
            await writer.topic("news").publish("last")
            assert await read(there, 3_002) == ["first", *range(3_000), "last"]
            assert await read(here, 2) == ["first", "last"]


async def test_only_what_a_stranger_reads_is_written_and_a_peer_gets_no_copy(start):
    a, b, c = await start("a"), await start("b"), await start("c")
    await a.ring.meet(b.id.address, timeout=60)
    async with b.topic("*").subscribe() as near, c.topic("news").subscribe() as far:
        await a.topic("private").publish("unread")
        assert await stored(a) == []
        a.topic("private").publish_nowait("unread")
        sent = await a.topic("news").publish("read")
        assert (sent.reached, sent.missed) == (("b",), ("c",))
        assert b"unread" not in b"".join(batch for _, batch in await stored(a))
        await c.topic("other").publish("last")
        assert await read(far, 1) == ["read"]
        assert await read(near, 4) == ["unread", "unread", "read", "last"]


async def test_the_last_message_of_a_script_arrives_although_its_first_write_is_in_doubt(start, monkeypatch):
    async with (await start("web")).topic("news").subscribe() as messages:
        script = await start("script")
        do, failures = script.store.backend.do, [NoQuorum("the answer was lost")]

        async def fail_once(operation, *arguments, **options):
            outcome = await do(operation, *arguments, **options)
            if operation.key.startswith(SERVER) and failures:
                raise failures.pop()
            return outcome

        monkeypatch.setattr(script.store.backend, "do", fail_once)
        monkeypatch.setattr(relay, "_CLOSE", 60)
        script.topic("news").publish_nowait("only")
        await script.aclose()
        assert not failures
        await (await start("next")).topic("news").publish("next")
        assert await read(messages, 2) == ["only", "next"]


async def test_a_message_that_is_too_large_for_the_database_leaves_a_gap(start):
    a, b = await start("a"), await start("b")
    async with b.topic("news").subscribe() as messages:
        await a.database.roster.refresh()
        largest = bytes(a.store.max_value - 1_200)
        assert (await a.topic("news").publish(largest, timeout=60)).missed == ("b",)
        assert (await a.topic("news").publish(bytes(a.store.max_value), timeout=60)).missed == ("(database)", "b")
        await a.topic("news").publish("next")
        assert await read(messages, 3) == [largest, Lagged(1), "next"]


async def test_a_message_that_a_later_one_has_overtaken_arrives_as_a_gap(start):
    a, b = await start("a"), await start("b")
    async with b.topic("news").subscribe() as messages:
        await a.topic("news").publish(0)
        assert await read(messages, 1) == [0]
        async with b.store.backend._feeds[SERVER]._reading:
            await a.topic("news").publish(1, timeout=60)
            await a.ring.meet(b.id.address, timeout=60)
            await eventually(lambda: a.topic("news").subscribers())
            await a.topic("news").publish(2)
            assert await read(messages, 1) == [2]
        assert await read(messages, 1) == [Lagged(1)]


async def test_a_message_that_is_still_queued_at_a_first_meeting_leaves_a_gap(start, monkeypatch):
    monkeypatch.setattr(relay, "_REST", 600)
    a, b = await start("a"), await start("b")
    async with b.topic("news").subscribe() as messages:
        await a.topic("news").publish(0)
        assert await read(messages, 1) == [0]
        a.topic("news").publish_nowait(1)
        await a.ring.meet(b.id.address, timeout=60)
        await eventually(lambda: a.topic("news").subscribers())
        await a.topic("news").publish(2)
        assert await read(messages, 2) == [Lagged(0), 2]


async def test_a_node_watches_the_database_only_once_that_has_a_message(start):
    web = await start("web")
    async with web.topic("news").subscribe() as messages:
        await web.store("carts").put("ann", 1)
        script = await start("script")
        assert not web.store.backend._feeds
        await script.topic("news").publish("only")
        await script.aclose()
        await web.database.roster.refresh()
        assert await read(messages, 1) == ["only"]


async def test_a_publisher_whose_record_lapses_leaves_a_gap_on_its_topics(start):
    a, b = await start("a"), await start("b")
    async with b.topic("news").subscribe() as news, b.topic("other").subscribe() as other:
        await a.topic("news").publish(0)
        assert await read(news, 1) == [0]
        await a.database.roster._tasks.aclose()
        age = "UPDATE clusterkit_entry SET expires = expires - 40 WHERE version = $1"
        await b.database.execute(age, a.database.roster._owner)
        assert await read(news, 1) == [Lagged(0)]
        await b.topic("other").publish(1)
        assert await read(other, 1) == [1]


async def test_a_subscriber_whose_record_has_lapsed_gets_a_gap_although_the_publisher_has_closed(start):
    a, b = await start("a"), await start("b")
    async with b.topic("news").subscribe() as messages:
        await a.topic("news").publish(0)
        await a.aclose()
        assert await read(messages, 1) == [0]
        await eventually(lambda: not b.database.roster.records)
        await b.topic("news").publish(1)
        b.database.roster._live_until = 0.0
        await b.database.roster._renew()
        assert await read(messages, 2) == [1, Lagged(0)]


async def test_a_known_outage_of_the_database_is_listed_as_missed(start, monkeypatch):
    a, b = await start("a"), await start("b")
    async with b.topic("news").subscribe() as messages:
        await a.database.roster.refresh()
        with monkeypatch.context() as outage:
            outage.setattr(roster.Roster, "failure", "no answer")
            assert (await a.topic("news").publish(0)).missed == ("(database)", "b")
        assert await read(messages, 1) == [0]


async def test_messages_are_neither_exported_nor_listed_as_a_store(start, tmp_path):
    a, b = await start("a"), await start("b")
    async with b.topic("news").subscribe():
        await a.store("carts").put("ann", 1)
        await a.topic("news").publish("private")
        assert await stored(a)
        assert (await a.store.export(tmp_path / "shop.backup")).keys == 1
        assert await a.store.names() == [("carts", 3)]


@pytest.mark.parametrize("has_stranger", [False, True])
async def test_a_subscriber_whose_record_has_lapsed_gets_a_gap_only_if_there_is_a_stranger(start, has_stranger):
    a, b = await start("a"), await start("b")
    if not has_stranger:
        await a.ring.meet(b.id.address, timeout=60)
        await eventually(lambda: not b.database.attendance.unreached)
    async with b.topic("news").subscribe() as messages:
        await b.database.roster.flush()
        b.database.roster._live_until = 0.0
        await b.database.roster._renew()
        await a.topic("news").publish("next")
        assert await read(messages, 1 + has_stranger) == [Lagged(0)] * has_stranger + ["next"]


@pytest.mark.stored
async def test_a_stored_record_and_a_stored_batch_are_read(start):
    record = b'{"ring":"shop","name":"a","incarnation":7,"address":"127.0.0.1:1","slot":"","network":"","system":"",'
    record += b'"pid":1,"database":"","device":0,"is_joining":false'
    assert [Record.unpack(record + end).topics for end in (b"}", b',"release":"0.13","topics":-1}')] == [0, -1]

    node = await start("b")
    async with node.topic("news").subscribe() as messages:
        batch = bytes.fromhex("990001c30000a46e6577730102c40107")
        await node.store(SERVER).put("writer/0", [[["a", 7], ["b", node.id.incarnation]], batch])
        assert await read(messages, 1) == [7]
