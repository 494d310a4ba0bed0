"""Channel layers and clients of 0.7.0 and of this release, as real processes, in both directions."""

import asyncio
import json
import os
import sys
from contextlib import AsyncExitStack

import pytest

from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

WORKER = """
import asyncio, json, sys
from channels.exceptions import ChannelFull
from django.conf import settings
from clusterkit import Config, GenServer, Node, call, connect

settings.configure()
from clusterkit.contrib.channels import ChannelLayer, exchange

exchange.PUBLISH_TIMEOUT = 30.0  # on a busy machine ChannelFull would come too late
group, database, role = sys.argv[1:]
config = Config(watchdog=None, call_timeout=30)

class Till(GenServer):
    @call
    async def times(self, number: int, *, factor: int = 2) -> int:
        return 12 // number * factor

async def use(address):
    async with connect(address, cookie="a cookie for the tills", config=config) as client:
        till = client.ref(Till, "till").proxy
        results = await asyncio.gather(till.times(1), till.times(2, factor=5), till.times(0), return_exceptions=True)
        return [*results[:2], type(results[2]).__name__]

async def main():
    layer = ChannelLayer(group, database=database, role=role, capacity=3, config=config)

    async def fill(channel):
        for number, size in enumerate([1, 2_000_000, 1, 1]):
            try:
                await layer.send(channel, {"n": number, "pad": bytes(size)})
            except ChannelFull:
                return number

    async def read(channel):
        return [(await layer.receive(channel))["n"] for _ in range(3)]

    async with Node("till@127.0.0.1:0", cookie="a cookie for the tills", config=config) as node:
        await node.ring.join("tills")
        await node.start(Till(), name="till")
        print(json.dumps([await layer.new_channel(), node.id.address, hasattr(exchange, "Declined")]), flush=True)
        while line := (await asyncio.to_thread(sys.stdin.readline)).split():
            print(json.dumps(await {"fill": fill, "read": read, "use": use}[line[0]](line[1])), flush=True)
    await layer.close()

asyncio.run(main())
"""


async def ask(process, line=""):
    process.stdin.write(line.encode())
    return json.loads(await asyncio.wait_for(process.stdout.readline(), 60))


async def stop(process):
    if process.returncode is None:
        process.kill()
    await process.communicate()


async def test_layers_clients_and_members_of_both_releases_work_together(group, database, tmp_path):
    releases = {"old": release_environment(unpack_release("ab17eaee", tmp_path / "old")), "new": {}}
    pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
    workers = []
    async with AsyncExitStack() as stack:
        for release, role in [("old", "member"), ("new", "member"), ("new", "member"), ("new", "client")]:
            command = sys.executable, "-c", WORKER, group, database, role
            process = await asyncio.create_subprocess_exec(*command, env=os.environ | releases[release], **pipes)
            stack.push_async_callback(stop, process)
            channel, address, is_new = await ask(process)
            assert is_new == (release == "new")
            workers.append((process, channel, address))
        for sender, *_ in workers:
            for receiver, channel, address in workers:
                assert await ask(sender, f"fill {channel}\n") == 3
                assert await ask(receiver, f"read {channel}\n") == [0, 1, 2]
                assert await ask(sender, f"use {address}\n") == [24, 30, "ZeroDivisionError"]
