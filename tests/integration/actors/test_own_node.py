"""Messages with ``on=`` to the sender's own node, on real nodes, because simulated ones copy all of them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from clusterkit import (
    Config,
    ConfigError,
    GenServer,
    MessageTooLarge,
    Node,
    NodeDown,
    NoQuorum,
    NoReply,
    Ref,
    UnsupportedPayload,
    call,
    cast,
)
from clusterkit.base.system.logs import PROCESS_WARNINGS
from clusterkit.node.admin.sending import call_actor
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

    @call
    async def broken(self) -> AsyncIterator[int]:
        yield 1
        raise ValueError(self.rows)

    @call
    async def later(self) -> list:
        await self.reply(self.caller, page := [1])
        page.clear()
        raise NoReply

    @call
    async def myself(self):
        return self.ref


def shards(**options):
    PROCESS_WARNINGS.reset()
    return LocalCluster(2, app=lambda node: node.start(Shard(), name="shard"), config=Config(watchdog=None, **options))


@pytest.mark.parametrize("on", "ab")
async def test_every_way_to_send_means_the_same_on_each_member(on, caplog):
    async with shards() as cluster:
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
async def test_the_same_values_are_refused_on_each_member(on):
    async with shards(message_limit=1 << 16) as cluster:
        ref = cluster["a"].ref(Shard, "shard", on=on)
        for value, error in (asyncio.Queue(), UnsupportedPayload), (bytes(1 << 16), MessageTooLarge):
            with pytest.raises(error):
                await ref.cast(Shard.add, value)
        with pytest.raises(MessageTooLarge) as caught:
            await ref.call(Shard.zeros, 1 << 16)
        assert caught.value.executed == "maybe"
        assert await ref.call(Shard.read) == []


async def test_a_reference_without_a_node_still_shares(caplog):
    async with shards() as cluster:
        node = cluster["a"]
        started = await node.start(actor := Shard())
        for ref in node.ref(Shard, "shard"), node.whereis("shard"), started, actor.ref:
            await ref.cast(Shard.add, queue := asyncio.Queue())
            assert (await ref.call(Shard.read))[-1] is queue
    assert not caplog.messages


@pytest.mark.parametrize("on", "ab")
async def test_deferred_replies_and_the_errors_of_streams_are_copies(on):
    async with shards() as cluster:
        ref = cluster["a"].ref(Shard, "shard", on=on)
        assert await ref.call(Shard.later) == [1]
        async with ref.stream(Shard.broken) as items:
            assert await anext(items) == 1
            with pytest.raises(ValueError, match=r"\[\]") as caught:
                await anext(items)
        caught.value.args[0].append("changed")
        assert await ref.call(Shard.read) == []


@pytest.mark.parametrize("on", "ab")
@pytest.mark.parametrize("way", ["received", "start_on", "pool"])
async def test_a_reference_that_could_be_to_any_member_copies(way, on):
    async with shards() as cluster, AsyncExitStack() as stack:
        node = cluster["a"]
        if way == "received":
            ref = await node.ref(Shard, "shard", on=on).call(Shard.myself)
        elif way == "start_on":
            cluster[on].allow_start(Shard)
            ref = await node.start_on(on, Shard)
        else:
            await cluster[on].services.register("shard", "rows")
            ref = await stack.enter_async_context(node.services.pool(Shard, "rows").acquire())

        await ref.cast(Shard.add, rows := [1])
        rows.clear()
        (await ref.call(Shard.read)).clear()
        assert await ref.call(Shard.read) == [[1]]
        with pytest.raises(UnsupportedPayload, match=r"args\[0\]"):
            await ref.cast(Shard.add, asyncio.Queue())


def test_the_former_setting_is_refused_with_the_upgrade_step(tmp_path):
    step = "is no longer a setting.*delete it, and omit on="
    with pytest.raises(ConfigError, match=f"copy_messages {step}"):
        Config(copy_messages=True)
    (file := tmp_path / "settings.toml").write_text("copy-messages = true")
    for environ in {"CLUSTERKIT_COPY_MESSAGES": "false"}, {"CLUSTERKIT_CONFIG": str(file)}:
        with pytest.raises(ConfigError, match=step):
            Node("shop", environ=environ)


@pytest.mark.parametrize(("way", "handler"), [("abcast", Shard.add), ("multicall", Shard.keep)])
async def test_an_unsupported_argument_to_many_is_raised(way, handler, caplog):
    async with shards() as cluster:
        with pytest.raises(UnsupportedPayload, match=r"args\[0\]"):
            await getattr(cluster["a"], way)(["gone", "a", "b"], "shard", handler, {1})
    assert not caplog.messages


async def test_a_result_that_cannot_be_sent_to_a_multicall_is_returned():
    async with shards() as cluster:
        await cluster["b"].ref(Shard, "shard").call(Shard.keep, object())
        [error] = (await cluster["a"].multicall(["b"], "shard", Shard.read)).failed.values()
    assert type(error) is UnsupportedPayload


@pytest.mark.parametrize(("way", "handler"), [("abcast", Shard.add), ("multicall", Shard.keep)])
async def test_a_value_that_is_too_large_for_many_is_logged_once(way, handler, caplog):
    value, error = bytes(1 << 16), MessageTooLarge
    async with shards(message_limit=1 << 16) as cluster:
        send = getattr(cluster["a"], way)
        assert len((await send(["b", "gone"], "shard", handler, 1)).failed) == 1
        assert not caplog.messages
        for _ in range(2):
            replies = await send(["a", "b"], "shard", handler, value)
            assert list(map(type, replies.failed.values())) == [error, error]
    [message] = caplog.messages
    assert f"shard.{handler.__name__}" in message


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
