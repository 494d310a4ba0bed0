"""Real processes of 0.8.0 and of this release flood each other, and pass on the errors of handlers."""

import asyncio
import contextlib
import json
import os
import sys

import pytest

from tests.conftest import COOKIE
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, sys
from collections.abc import AsyncIterator
from contextlib import suppress
from clusterkit import Config, GenServer, Mailbox, MailboxFull, Node, NoQuorum, call, cast

class Sink(GenServer):
    def __init__(self):
        self.numbers = []

    @cast
    async def take(self, number, data, delay):
        self.numbers.append(number)
        await asyncio.sleep(delay)

    @call
    async def handled(self):
        numbers, self.numbers = self.numbers, []
        return numbers

    @call
    async def fail(self):
        raise ExceptionGroup("failed", [NoQuorum("a read has failed")])

    @call
    async def items(self) -> AsyncIterator[int]:
        yield 1
        raise NoQuorum("a read has failed")

class Blocking(Sink):
    mailbox = Mailbox(10, overflow="block")

async def flood(ref, count, size, delay, at_half=lambda: None):
    returned = []
    with suppress(MailboxFull):
        for number in range(count):
            await ref.cast(Sink.take, number, bytes(size), delay)
            returned.append(number)
            if number == count // 2:
                at_half()
    while True:
        with suppress(MailboxFull):
            return len(returned), await ref.call(Sink.handled) == returned
        await asyncio.sleep(0.1)

async def claim(work):
    try:
        await work
    except* NoQuorum as errors:
        executed = errors.exceptions[0].executed
    return executed

async def read(ref):
    async with ref.stream(Sink.items) as items:
        return [item async for item in items]

async def main(name, cookie, *seeds):
    async with Node(f"{name}@127.0.0.1:0", cookie=cookie) as node:
        await node.start(Sink(), name="default")
        await node.start(Blocking(), name="blocking")
        await node.ring.join("mixed", seeds, timeout=60)
        found = {"address": str(node.id), "is_new": hasattr(Config, "copy_messages")}
        if not seeds:
            print(json.dumps(found), flush=True)
            await asyncio.sleep(300)
        default, blocking = (node.ref(Sink, name, on="sink").with_(timeout=90) for name in ("default", "blocking"))
        found["claims"] = [await claim(default.call(Sink.fail)), await claim(read(default))]
        found["small"] = await flood(default, 20_000, 0, 0)
        found["slow"] = await flood(blocking, 500, 0, 0.005)
        found["cut"] = await flood(blocking, 20_000, 0, 0, lambda: node.kernel.links.get("sink").connection.cut("test"))
        found["pieces"] = await flood(blocking, 20, 2_000_000, 0.05)
        found["heavy"] = await flood(default, 400, 500_000, 0.02)
        print(json.dumps(found), flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(("sender", "receiver"), [("old", "new"), ("new", "old"), ("new", "new")])
async def test_floods_and_errors_between_releases(sender, receiver, tmp_path):
    releases = {"old": release_environment(unpack_release("7f9bb783", tmp_path)), "new": {}}
    processes = []

    async def start(name, release, *seeds):
        command, environment = (sys.executable, "-c", PROGRAM, name, COOKIE, *seeds), os.environ | releases[release]
        processes.append(
            await asyncio.create_subprocess_exec(*command, env=environment, stdout=asyncio.subprocess.PIPE)
        )
        found = json.loads(await asyncio.wait_for(processes[-1].stdout.readline(), 120))
        assert found["is_new"] == (release == "new")
        return found

    try:
        found = await start("source", sender, (await start("sink", receiver))["address"])
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()
    assert found["claims"] == ["maybe", "maybe"]
    assert [found[flood] for flood in ("slow", "cut", "pieces")] == [[500, True], [20_000, True], [20, True]]
    assert found["small"][1]
    assert found["heavy"][0] > 128  # beyond the mailbox's bytes, where a receiver of 0.8.0 drops casts
    assert found["heavy"][1] or receiver == "old"
