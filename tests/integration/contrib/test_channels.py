"""The channel layer. Two layers in one process talk through the cluster, as two processes do."""

import asyncio
import threading

import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.worker import Worker

from clusterkit import ConfigError, UsageError
from clusterkit.contrib.channels import ChannelLayer, exchange, mailboxes, named
from tests.support.nodes import QUICK, eventually

pytestmark = pytest.mark.quick


@pytest.fixture
async def make_layer(group, database, monkeypatch):
    monkeypatch.setattr(exchange, "PUBLISH_TIMEOUT", 30.0)  # on a busy machine ChannelFull would come too late
    layers = []

    def make(**options):
        layers.append(ChannelLayer(group, config=QUICK, database=database, **options))
        return layers[-1]

    yield make
    for layer in reversed(layers):
        await layer.close()


@pytest.fixture(params=["member", "client"])
async def layers(request, make_layer):
    """A web worker, and another process."""
    worker = make_layer(capacity=3)
    await worker.new_channel()
    return worker, make_layer(capacity=3, role=request.param)


async def numbers(layer, channel, count):
    async with asyncio.timeout(60):
        return [(await layer.receive(channel))["n"] for _ in range(count)]


async def test_channels_keep_their_order_and_their_capacity(layers):
    worker, other = layers
    for channel in (await worker.new_channel(), "named"):
        for number, sender in enumerate((worker, other, other)):
            await sender.send(channel, {"n": number})
        for sender in layers:
            with pytest.raises(ChannelFull):
                await sender.send(channel, {"n": 9})
        assert await numbers(worker, channel, 3) == [0, 1, 2]
    await other.send("specific.gone!1", {"n": 0})  # a process that has ended is no error


async def test_groups_take_channels_of_any_process_and_named_ones(layers):
    worker, other = layers
    here, there, left = await worker.new_channel(), await other.new_channel(), await worker.new_channel()
    await worker.group_send("room", {"n": 0})
    for channel in (here, there, left, "named", "named-left", here):
        await other.group_add("room", channel)
    for channel in (left, "named-left", "never-added"):
        await other.group_discard("room", channel)
    await eventually(lambda: worker._exchange._memberships is None)
    for number, sender in enumerate((worker, other, worker), 1):
        await sender.group_send("room", {"n": number})
    for layer, channel in ((worker, here), (other, there), (worker, "named")):
        assert sorted(await numbers(layer, channel, 3)) == [1, 2, 3]
    for channel in (left, "named-left", here):
        await other.send(channel, {"n": -1})
        assert await numbers(worker, channel, 1) == [-1]


async def test_a_full_channel_does_not_hold_up_its_group_and_readers_get_their_own_copy(make_layer):
    layer = make_layer(channel_capacity={"tiny.*": 1})
    tiny, usual = await layer.new_channel("tiny"), await layer.new_channel()
    for channel in (tiny, usual):
        await layer.group_add("g" * 99, channel)
    for number in range(2):
        await layer.group_send("g" * 99, {"n": number})
    (await layer.receive(tiny))["n"] = "changed"
    assert await numbers(layer, usual, 2) == [0, 1]
    assert tiny not in layer._exchange.mailboxes


async def test_large_messages_are_delivered_up_to_the_size_limit(layers):
    worker, other = layers
    message = {"text": "x" * (1 << 20), "floats": [0.5] * 50_000, "bytes": b"\0\xff", "none": None}
    channel = await worker.new_channel()
    await worker.group_add("room", channel)
    await other.send(channel, message)
    await other.group_send("room", message)
    await other.send("named", message)
    assert [await worker.receive(name) for name in (channel, channel, "named")] == [message] * 3
    with pytest.raises(MessageTooLarge):
        await other.group_send("room", {"bytes": bytes(9 << 20)})


async def test_flush_empties_all_processes_of_one_prefix(layers, make_layer):
    worker, other = layers
    apart, channel = make_layer(prefix="apart"), await worker.new_channel()
    await apart.send("named", {"n": 7})
    for name in (channel, "named"):
        await worker.group_add("room", name)
    await worker.group_send("room", {"n": 0})
    await other.flush()
    await other.group_send("room", {"n": 1})
    for name in (channel, "named"):
        await other.send(name, {"n": 2})
        assert await numbers(worker, name, 1) == [2]
    assert await numbers(apart, "named", 1) == [7]


async def test_messages_and_memberships_expire(make_layer, monkeypatch):
    layer = make_layer(capacity=1, expiry=600, group_expiry=900)
    channels = await layer.new_channel(), "named"
    for channel in channels:
        await layer.group_add("room", channel)
    await layer.group_send("room", {"n": 0})
    for module, name in ((mailboxes, "machine_time"), (named, "wall_time"), (exchange, "wall_time"), (exchange, "now")):
        clock = getattr(module, name)
        monkeypatch.setattr(module, name, lambda clock=clock: clock() + 1_000)
    await layer.group_send("room", {"n": 1})
    for channel in channels:
        await layer.send(channel, {"n": 2})
        assert await numbers(layer, channel, 1) == [2]


async def test_the_listener_of_a_group_that_was_left_and_joined_again_delivers_nothing(make_layer):
    layer = make_layer()
    channel = await layer.new_channel()
    await layer.group_add("room", channel)
    own = layer._exchange

    async def publish_while_both_are_subscribed(cluster):
        members = own._groups["room"].members.copy()
        own._leave("room", channel)
        own._groups["room"] = exchange._Group(own._listeners[1], members)
        cluster.topic("channels/asgi/group/room").publish_nowait(b"\x80")
        return channel in own.mailboxes

    assert not await layer._access.arun(publish_while_both_are_subscribed)


async def test_a_cancelled_reader_loses_nothing(make_layer):
    layer = make_layer()
    for channel in (await layer.new_channel(), "named"):
        for number in range(20):
            reader = asyncio.create_task(layer.receive(channel))
            await asyncio.sleep(0)
            await layer.send(channel, {"n": number})
            reader.cancel()
            await asyncio.wait([reader])
            assert (await layer.receive(channel) if reader.cancelled() else reader.result()) == {"n": number}


async def test_workers_share_a_named_channel_and_get_each_message_once(make_layer):
    handled = []

    async def application(scope, receive, send):
        while True:
            handled.append((await receive())["n"])

    sender, workers = make_layer(), [Worker(application, ["jobs"], make_layer()) for _ in range(2)]
    await sender.send("jobs", {"type": "job", "n": 0})  # before any worker runs
    tasks = [asyncio.create_task(worker.listener("jobs")) for worker in workers]
    await asyncio.gather(*(sender.send("jobs", {"type": "job", "n": number}) for number in range(1, 40)))
    await eventually(lambda: len(handled) >= 40)
    tasks += [instance["future"] for worker in workers for instance in worker.application_instances.values()]
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert sorted(handled) == list(range(40))


async def test_threads_send_with_a_new_event_loop_each_time(make_layer):
    layer = make_layer()
    channel = await layer.new_channel()
    await layer.group_add("room", channel)

    def send(first):
        async_to_sync(make_layer().group_send)("room", {"n": first})
        async_to_sync(layer.send)(channel, {"n": first + 1})

    threads = [threading.Thread(target=send, args=(first,)) for first in range(0, 8, 2)]
    for thread in threads:
        thread.start()
    assert sorted(await numbers(layer, channel, 8)) == list(range(8))
    await eventually(lambda: not any(thread.is_alive() for thread in threads))


async def test_invalid_options_names_and_messages_are_refused(make_layer):
    for options in ({"hosts": ["x"]}, {"capacity": 0}, {"expiry": "60"}, {"prefix": "*"}, {"role": "server"}):
        with pytest.raises(ConfigError, match=next(iter(options))):
            make_layer(**options)
    with pytest.raises(ConfigError, match="group"):
        ChannelLayer()
    layer = make_layer()
    for call in (layer.group_send("a*", {}), layer.send("a b", {}), layer.send("a", []), layer.send("a", {"x": {1}})):
        with pytest.raises(TypeError):
            await call
    with pytest.raises(UsageError, match="new_channel"):
        await layer.receive("specific.other!1")
