"""Topics in a ring of real processes of 0.7.0 and of this release: a deploy causes no `Lagged` and no warning."""

import asyncio
import json
import os
import sys
from contextlib import AsyncExitStack

import pytest

from tests.conftest import COOKIE
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

MEMBER = """
import asyncio, json, logging, sys
from itertools import count
from clusterkit import Config, Lagged, Node

name, cookie, *seeds = sys.argv[1:]
logging.basicConfig(level=logging.WARNING)
got, published = [], []

async def read(messages):
    async for item in messages:
        got.append("Lagged" if isinstance(item, Lagged) else item.value)

async def publish(topic):
    for number in count():
        published.append(f"{name} {number}")
        topic.publish_nowait(published[-1])
        await asyncio.sleep(0.05)

async def main():
    async with Node(f"{name}@127.0.0.1:0", cookie=cookie, config=Config(watchdog=None)) as node:
        await node.ring.join("mixed", seeds, timeout=60)
        async with node.topic("news").subscribe(limit=1_000_000) as messages:
            reading = asyncio.create_task(read(messages))
            publishing = asyncio.create_task(publish(node.topic("news")))
            print(json.dumps([node.id.address, hasattr(node.topic.peers, "notes")]), flush=True)
            while awaited := (await asyncio.to_thread(sys.stdin.readline)).strip():
                while awaited not in got:
                    await asyncio.sleep(0.05)
                print("true", flush=True)
            publishing.cancel()
        await reading
    print(json.dumps({"got": got, "published": published}), flush=True)

asyncio.run(main())
"""


class Member:
    """A process that publishes and subscribes until its input ends."""

    def __init__(self, name, process):
        self.name = name
        self.process = process

    async def answer(self):
        return json.loads(await asyncio.wait_for(self.process.stdout.readline(), 60))

    async def wait_for(self, value):
        self.process.stdin.write(f"{value}\n".encode())
        assert await self.answer()

    async def stop(self):
        """Return what it has got and published."""
        self.process.stdin.close()
        output, log = await asyncio.wait_for(self.process.communicate(), 60)
        assert (self.process.returncode, log.decode()) == (0, ""), self.name
        return json.loads(output)

    async def kill(self):
        if self.process.returncode is None:
            self.process.kill()
            await self.process.communicate()


async def test_an_upgrade_a_deploy_and_a_rollback_give_no_subscriber_a_lagged(tmp_path):
    releases = {"old": release_environment(unpack_release("ab17eaee", tmp_path)), "new": {}}
    addresses = []

    async def start(name, release):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
        command = sys.executable, "-c", MEMBER, name, COOKIE, *addresses[:1]
        process = await asyncio.create_subprocess_exec(*command, env=os.environ | releases[release], **pipes)
        member = Member(name, process)
        stack.push_async_callback(member.kill)
        address, has_notes = await member.answer()
        assert has_notes == (release == "new")
        addresses.append(address)
        return member

    async with AsyncExitStack() as stack:
        lasting = [await start("old", "old"), await start("new", "new")]
        await lasting[0].wait_for("new 50")  # until then the new member ignores notes, because it has just joined
        workers, results = [await start("first", "old"), await start("second", "old")], []
        for number, release in enumerate(["new", "new", "new", "new", "old", "old"]):
            workers.append(await start(f"worker{number}", release))
            await lasting[1].wait_for(f"worker{number} 10")
            results.append(await workers.pop(0).stop())
        results += [await worker.stop() for worker in workers]
        published = {value for result in results for value in result["published"]}
        for member in lasting:
            results.append(await member.stop())
            assert published <= set(results[-1]["got"])
    assert [result["got"].count("Lagged") for result in results] == [0] * 10
