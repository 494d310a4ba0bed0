"""A task process sends to a group while one of two web workers is stalled."""

import asyncio
import signal
import sys
from subprocess import PIPE

import pytest

from clusterkit import Config
from clusterkit.contrib.channels import ChannelLayer
from tests.integration.support.web_servers import TIMEOUT

pytestmark = pytest.mark.slow

WORKER = """
import asyncio, sys
from django.conf import settings
from clusterkit.contrib.channels import ChannelLayer

async def consume():
    layer = ChannelLayer(sys.argv[1], database=sys.argv[2])
    await layer.group_add("room", channel := await layer.new_channel())
    print("listening", flush=True)
    while True:
        print((await layer.receive(channel))["n"], flush=True)

settings.configure()
asyncio.run(consume())
"""


@pytest.mark.parametrize("stalled", ["the task's member", "another member", "another member, before the first send"])
async def test_a_client_does_not_wait_for_the_worker_and_each_message_arrives_once(group, database, stalled):
    settings = {"database": database, "config": Config(call_timeout=TIMEOUT)}
    healthy, task = ChannelLayer(group, **settings), ChannelLayer(group, role="client", **settings)
    async with asyncio.timeout(TIMEOUT):
        if stalled == "another member":
            await healthy.new_channel()
            await task.group_send("nobody", {})
        worker = await asyncio.create_subprocess_exec(sys.executable, "-c", WORKER, group, database, stdout=PIPE)
        try:
            assert await worker.stdout.readline() == b"listening\n"
            if stalled == "the task's member":
                await task.group_send("nobody", {})
            await healthy.group_add("room", channel := await healthy.new_channel())

            worker.send_signal(signal.SIGSTOP)
            for number in range(2):
                await task.group_send("room", {"n": number})
                assert await healthy.receive(channel) == {"n": number}
            assert len(healthy._access.node.ring.alive) == 2  # the sends have not waited until it was marked down

            worker.send_signal(signal.SIGCONT)
            assert [await worker.stdout.readline() for _ in range(2)] == [b"0\n", b"1\n"]
            await task.group_send("room", {"n": 2})
            assert (await healthy.receive(channel), await worker.stdout.readline()) == ({"n": 2}, b"2\n")
        finally:
            worker.kill()
            await worker.communicate()
            await task.close()
            await healthy.close()
