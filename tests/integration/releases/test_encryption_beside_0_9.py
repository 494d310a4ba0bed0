"""Real processes go from 0.9.0 to ``required`` and back, one restart at a time, while all of them write."""

import asyncio
import json
import os
import sys

import pytest

from tests.conftest import COOKIE
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MEMBER = """
import asyncio, json, sys
from clusterkit import Config, Node

name, cookie, directory, *seeds = sys.argv[1:]

async def main():
    config = Config(expected_machines=3, leave_on_close=False, call_timeout=60, zone=name)
    async with Node(f"{name}@127.0.0.1:0", cookie=cookie, state_dir=directory, config=config) as node:
        await node.ring.join("mixed", seeds, timeout=60)
        print(json.dumps([node.id.address, hasattr(Config, "encryption")]), flush=True)
        store, written, stopping = node.store("load"), [], asyncio.Event()

        async def write(writer):
            while not stopping.is_set():
                key = f"{node.id.incarnation}/{writer}/{len(written)}"
                await store.put(key, key * 50)
                written.append(key)
                await asyncio.sleep(0.02)

        async with asyncio.TaskGroup() as writers:  # a failed write ends the process with an error
            for writer in range(2):
                writers.create_task(write(writer))
            while verb := (await asyncio.to_thread(sys.stdin.readline)).strip():
                if verb == "settle":
                    enough = len(written) + 10
                    while len(written) < enough or len(node.ring.alive) < 3 or not (await store.status()).can_stop:
                        await asyncio.sleep(0.05)
                    channels = {link.peer.name: link.connection.channel for link in node.kernel.links if link.open}
                    answer = sorted(peer for peer in channels if getattr(channels[peer], "is_encrypted", False))
                else:
                    answer = [key async for key, value in store.items() if value == key * 50]
                print(json.dumps(answer), flush=True)
            stopping.set()
        print(json.dumps(written), flush=True)

asyncio.run(main())
"""


async def answer_of(process, verb=None):
    if verb is not None:
        process.stdin.write(f"{verb}\n".encode())
    return json.loads(await asyncio.wait_for(process.stdout.readline(), 90))


async def test_a_busy_ring_goes_from_0_9_to_required_and_back_without_losing_a_write(tmp_path):
    old = release_environment(unpack_release("7612e505", tmp_path))
    processes, addresses, stages, written = {}, {}, {}, set()

    async def start(name, stage):
        seeds = [address for other, address in addresses.items() if other != name]
        command = sys.executable, "-c", MEMBER, name, COOKIE, tmp_path / name, *seeds
        environment = os.environ | (old if stage == "0.9.0" else {"CLUSTERKIT_ENCRYPTION": stage})
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        processes[name] = await asyncio.create_subprocess_exec(*command, env=environment, limit=1 << 26, **pipes)
        (addresses[name], is_new), stages[name] = await answer_of(processes[name]), stage
        assert is_new == (stage != "0.9.0")

    async def settle():
        encrypting = {name for name, stage in stages.items() if stage != "0.9.0"}
        for name, process in processes.items():
            assert await answer_of(process, "settle") == sorted(encrypting - {name} if name in encrypting else ())

    try:
        for name in "abc":
            await start(name, "0.9.0")
        for stage in ("preferred", "required", "preferred", "0.9.0"):
            for name in "abc":
                await settle()
                written.update(await answer_of(processes[name], ""))
                await processes[name].communicate()
                assert processes[name].returncode == 0
                await start(name, stage)
        await settle()
        assert len(written) >= 120
        assert written <= set(await answer_of(processes["a"], "list"))
    finally:
        for process in processes.values():
            if process.returncode is None:
                process.kill()
                await process.communicate()
