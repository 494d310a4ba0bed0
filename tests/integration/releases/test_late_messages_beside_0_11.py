"""Members and clients of 0.10.0 and 0.11.0 get a message that has waited in a client like any other message."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest

from clusterkit import Node, connect
from clusterkit.clocks.hybrid import time_of
from clusterkit.transport.tcp import TcpNetwork
from tests.conftest import COOKIE, eventually
from tests.integration.releases.test_services_beside_0_5 import python
from tests.integration.support.store_members import release_environment, unpack_release
from tests.support.relay import Relay

pytestmark = pytest.mark.slow

OUTAGE = 1.5  # seconds
OLD = """
import asyncio, json, sys
from clusterkit import Lagged, Node, connect
from clusterkit.topics import subscription

def report(value):
    print(json.dumps(value), flush=True)

async def read(messages):
    return ["Lagged" if isinstance(item, Lagged) else item.value for item in [await anext(messages) for _ in "123"]]

async def main(role, seed):
    assert not hasattr(subscription, "with_wait")
    async with Node("old@127.0.0.1:0") if role == "member" else connect(seed) as cluster:
        if role == "member":
            await cluster.ring.join("mixed", [seed], timeout=60)
        topic = cluster.topic("news", history=3)
        async with topic.subscribe() as messages:
            report(cluster.id.port if role == "member" else None)
            report(await read(messages))
        await asyncio.to_thread(sys.stdin.readline)
        async with topic.subscribe() as messages:
            report(await read(messages))
        if role == "client":
            await asyncio.to_thread(sys.stdin.readline)
            topic.publish_nowait("from an old client")
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main(*sys.argv[1:]))
"""


class OnlyThrough(TcpNetwork):
    """The network of a client that reaches no member but through a relay."""

    def __init__(self, relay):
        super().__init__()
        self._relay = relay

    async def connect(self, _host, _port):
        return await super().connect("127.0.0.1", self._relay.port)


async def answer(process):
    return json.loads(await asyncio.wait_for(process.stdout.readline(), 60))


async def read(messages, count):
    async with asyncio.timeout(60):
        return [await anext(messages) for _ in range(count)]


@pytest.mark.parametrize("through", ["new", "old"])
@pytest.mark.parametrize("commit", ["91c748a6", "d1267f9c"], ids=["0.10.0", "0.11.0"])
async def test_every_subscriber_gets_a_late_message_live_and_from_the_history(commit, through, tmp_path):
    released = release_environment(unpack_release(commit, tmp_path))
    async with Node("new@127.0.0.1:0", cookie=COOKIE) as node, AsyncExitStack() as stack:
        enter, seed = stack.enter_async_context, f"127.0.0.1:{node.id.port}"

        async def start(role):
            process = await enter(python(released, "-c", OLD, role, seed))
            stack.callback(lambda: process.returncode is None and process.kill())
            return process, await answer(process)

        # Each release has a member and a client that subscribe. The new clients use both members.
        await node.ring.join("mixed")
        old_member, old_port = await start("member")
        old_client, _ = await start("client")
        ports = {"new": node.id.port, "old": old_port}
        clients = [await enter(connect(f"127.0.0.1:{port}", cookie=COOKIE)) for port in ports.values()]
        topics = [cluster.topic("news", history=3) for cluster in (node, *clients)]
        subscriptions = [await enter(topic.subscribe()) for topic in topics]

        relay = await enter(Relay(ports[through]))
        publisher = await enter(connect(f"127.0.0.1:{relay.port}", cookie=COOKIE, network=OnlyThrough(relay)))
        news, values = publisher.topic("news", history=3), ["late", {"also": "late"}, "on time"]
        with relay.cut():
            await eventually(lambda: not publisher._parts.kernel.connector.is_connected, 60)
            news.publish_nowait(values[0])
            news.publish_nowait(values[1])
            await asyncio.sleep(OUTAGE)
        await news.publish(values[2], timeout=60)

        for process in old_member, old_client:
            assert await answer(process) == values
            process.stdin.write(b"history\n")
            assert await answer(process) == values

        # The time is kept if no member of the earlier release is on the message's way.
        for topic, messages, is_new in zip(topics, subscriptions, [True, True, False], strict=True):
            async with topic.subscribe() as history:
                for got in await read(messages, 3), await read(history, 3):
                    assert [message.value for message in got] == values
                    is_dated = is_new and through == "new"
                    assert [time_of(one.stamp) - one.sent_at > 1 for one in got] == [is_dated, is_dated, False]

        old_client.stdin.write(b"publish\n")
        for messages in subscriptions:
            assert [message.value for message in await read(messages, 1)] == ["from an old client"]
