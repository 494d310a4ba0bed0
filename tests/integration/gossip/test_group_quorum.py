"""`ring.quorum()` in a worker process that its group has removed, and that rejoins by itself."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE

import pytest

from clusterkit import Config, Node
from tests.conftest import eventually
from tests.support import forked

WORKER = """
import asyncio
from clusterkit import Config, MemberRemoved, Node

async def main():
    async with Node("chat", config=Config(watchdog=None)) as node:
        ring, removed = node.ring, asyncio.Event()
        ring.on(MemberRemoved, lambda event: removed.set())
        print(node.id.name, flush=True)
        await removed.wait()
        while_alone = set()
        while len(ring) == 1:
            while_alone.add(ring.quorum())
            await asyncio.sleep(0)
        while not (len(ring) == 3 and ring.quorum()):
            await asyncio.sleep(0.01)
        print(while_alone, flush=True)

asyncio.run(main())
"""
SOON = 60.0


@pytest.mark.slow
async def test_a_removed_worker_has_no_quorum_until_it_is_back_in_its_group(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    for name in ("CLUSTERKIT_COOKIE", "CLUSTERKIT_COOKIE_FILE", "CLUSTERKIT_SEEDS"):
        monkeypatch.delenv(name, raising=False)
    config = Config(auto_remove_after=0.5, watchdog=None)
    async with Node("chat", config=config) as one, Node("chat", config=config) as other:
        worker = await forked.start(sys.executable, "-c", WORKER, stdout=PIPE)
        try:
            assert await asyncio.wait_for(worker.stdout.readline(), SOON) == b"chat-3\n"
            await eventually(lambda: len(one.ring) == len(other.ring) == 3, SOON)
            worker.send_signal(signal.SIGSTOP)
            await eventually(lambda: len(one.ring) == len(other.ring) == 2, SOON)
            worker.send_signal(signal.SIGCONT)
            assert await asyncio.wait_for(worker.stdout.readline(), SOON) == b"{False}\n"
            assert one.ring.quorum()
        finally:
            worker.kill()
            await worker.wait()
