"""Messages with ``on=`` to the sender's own node, on real nodes, because simulated ones copy all of them."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator

import pytest

from clusterkit import Config, GenServer, MessageTooLarge, NodeDown, NoQuorum, Ref, UnsupportedPayload, call, cast
from clusterkit.admin.sending import call_actor
from clusterkit.system.logs import PROCESS_WARNINGS
from clusterkit.testing import LocalCluster

pytestmark = pytest.mark.quick


class Shard(GenServer):
    def __init__(self):
        self.rows = []

    @cast
    async def add(self, rows):
        self.rows.append(rows)

    async def handle_info(self, info):
        self.rows.append(info)

    @call
    async def read(self):
        return self.rows

    @call
    async def keep(self, rows):
        self.rows.append(rows)

    @call
    async def tags(self) -> set[str]:
        return {"red"}

    @call
    async def echo(self, value):
        return value

    @call
    async def zeros(self, size: int) -> bytes:
        return bytes(size)

    @call
    async def fail(self, *errors):
        raise errors[0] if errors else ValueError(self.rows)

    @call
    async def pages(self) -> AsyncIterator[list]:
        page = [1]
        yield page
        page.clear()


def shards(**options):
    PROCESS_WARNINGS.reset()
    return LocalCluster(2, app=lambda node: node.start(Shard(), name="shard"), config=Config(watchdog=None, **options))


@pytest.mark.parametrize("on", "ab")
async def test_with_copies_every_way_to_send_means_the_same_on_each_member(on, caplog):
    async with shards(copy_messages=True) as cluster:
        node = cluster["a"]
        ref = node.ref(Shard, "shard", on=on)
        received = await node.ref(Shard, "shard", on="b").call(Shard.echo, ref)
        assert isinstance(received, Ref)
        ways = [
            lambda rows: ref.cast(Shard.add, rows),
            lambda rows: ref.with_(retry=1).proxy.add(rows=rows),
            lambda rows: ref.try_cast(Shard.add, rows),
            ref.send,
            lambda rows: ref.call(Shard.keep, rows),
            lambda rows: node.abcast([on], "shard", Shard.add, rows),
            lambda rows: node.multicall([on], "shard", Shard.keep, rows),
            lambda rows: received.cast("add", rows),
        ]
        for way in ways:
            await way(rows := [(1, 2)])
            rows.clear()
        (await ref.call(Shard.read)).clear()
        with pytest.raises(ValueError, match="1, 2") as caught:
            await ref.call(Shard.fail)
        caught.value.args[0].clear()
        assert await ref.call(Shard.read) == [[[1, 2]]] * len(ways)
        assert await ref.call(Shard.tags) == {"red"}
        async with ref.stream(Shard.pages) as pages:
            assert [page async for page in pages] == [[1]]
        assert (await asyncio.create_task(call_actor(node, on, "shard", "tags", [], {}, 30)))["value"] == ["red"]
    assert not caplog.messages


@pytest.mark.parametrize("on", "ab")
async def test_with_copies_the_same_values_are_refused_on_each_member(on):
    async with shards(copy_messages=True, message_limit=1 << 16) as cluster:
        ref = cluster["a"].ref(Shard, "shard", on=on)
        for value, error in (asyncio.Queue(), UnsupportedPayload), (bytes(1 << 16), MessageTooLarge):
            with pytest.raises(error):
                await ref.cast(Shard.add, value)
        with pytest.raises(MessageTooLarge) as caught:
            await ref.call(Shard.zeros, 1 << 16)
        assert caught.value.executed == "maybe"
        assert await ref.call(Shard.read) == []


@pytest.mark.parametrize("copy_messages", [False, True])
async def test_a_reference_without_a_node_still_shares(copy_messages, caplog):
    async with shards(copy_messages=copy_messages) as cluster:
        ref = cluster["a"].ref(Shard, "shard")
        await ref.cast(Shard.add, rows := [1])
        rows.clear()
        assert (await ref.call(Shard.read))[0] is rows
    assert not caplog.messages


CHANGES = {
    "cleared": ([1, 2], list.clear),
    "refilled": ([1, 2], list.reverse),
    "longer": (list(range(100)), lambda rows: rows.append(0)),
    "another value": ({"id": 1}, lambda row: row.update(id=2)),
    "another key": ({"id": 1}, lambda row: row.update(key=row.pop("id"))),
    "set": ({1}, lambda tags: tags.symmetric_difference_update({1, 2})),
    "defaultdict": (defaultdict(int), lambda counts: counts["id"]),
    "Counter": (Counter("a"), lambda counts: counts.update("a")),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("way", ["cast", "keyword", "send"])
async def test_without_copies_a_changed_argument_gets_one_warning(change, way, caplog):
    original, apply = CHANGES[change]
    async with shards() as cluster:
        ref = cluster["a"].ref(Shard, "shard", on="a")
        send = {"cast": ref.proxy.add, "keyword": lambda rows: ref.proxy.add(rows=rows), "send": ref.send}[way]
        await send(original.copy())
        await ref.call(Shard.read)
        assert not caplog.messages
        for _ in range(3):
            await send(value := original.copy())
            apply(value)
        assert (await ref.call(Shard.read))[-1] is value
    [message] = caplog.messages
    assert ("Shard.handle_info" if way == "send" else "Shard.add") in message
    assert "copy_messages" in message


@pytest.mark.parametrize(
    ("value", "error"), [({1}, UnsupportedPayload), (bytes(1 << 16), MessageTooLarge)], ids=["set", "large"]
)
async def test_abcast_logs_one_line_for_a_value_that_cannot_be_sent(value, error, caplog):
    async with shards(message_limit=1 << 16) as cluster:
        assert len((await cluster["a"].abcast(["b", "gone"], "shard", Shard.add, 1)).failed) == 1
        assert not caplog.messages
        for _ in range(2):
            replies = await cluster["a"].abcast(["a", "b"], "shard", Shard.add, value)
            assert list(map(type, replies.failed.values())) == [error]
    [message] = caplog.messages
    assert "shard.add" in message


@pytest.mark.parametrize("kind", [NoQuorum, NodeDown])
async def test_a_local_caller_gets_a_whole_copy_of_an_error_that_says_no(kind):
    original, cause = kind("no answer"), OSError()
    original.customer, original.__cause__ = "ada", cause
    original.add_note("first")
    async with shards() as cluster:
        ref = cluster["a"].ref(Shard, "shard")
        with pytest.raises(kind, match="no answer") as caught:
            await ref.call(Shard.fail, original)
        with pytest.raises(kind) as unchanged:
            await ref.call(Shard.fail, caught.value)
    error = caught.value
    error.add_note("second")
    assert (error.executed, error.customer, error.__cause__) == ("maybe", "ada", cause)
    assert "fail" in [entry.name for entry in caught.traceback]
    assert (original.executed, original.__notes__) == ("no", ["first"])
    assert unchanged.value is error


@pytest.mark.parametrize("on", "ab")
async def test_an_operator_learns_that_a_handler_with_an_unsendable_result_has_run(on):
    async with shards() as cluster:
        await cluster[on].ref(Shard, "shard").call(Shard.keep, object())
        report = await asyncio.create_task(call_actor(cluster["a"], on, "shard", "read", [], {}, 30))
    assert (report["error"], report["executed"]) == ("UnsupportedPayload", "maybe")
