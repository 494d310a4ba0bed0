"""Callers and workers of release 0.11.0 share a pool with new ones, and each call runs once."""

import asyncio
import json

import pytest

from clusterkit import GenServer, Node, call
from tests.conftest import COOKIE
from tests.integration.releases.test_services_beside_0_5 import python
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

OLD = """
import asyncio, json, sys
from clusterkit import GenServer, Node, call

runs = []

class Worker(GenServer):
    @call(timeout=120)
    async def work(self, label: str, seconds: float) -> None:
        runs.append(label)
        await asyncio.sleep(seconds)

async def main():
    async with Node("old@127.0.0.1:0", cookie=sys.argv[2]) as node:
        await node.ring.join("mixed", [sys.argv[1]])
        await node.start(Worker(), name="worker")
        await node.services.register("worker", "work")
        pool = node.services.pool(Worker, "work")
        assert not hasattr(pool, "waiting")

        await asyncio.to_thread(sys.stdin.readline)
        await asyncio.gather(*(pool.call(Worker.work, f"old {number}", 0.4) for number in range(6)))
        await asyncio.to_thread(sys.stdin.readline)
        print(json.dumps(runs), flush=True)

asyncio.run(main())
"""


class Worker(GenServer):
    def __init__(self) -> None:
        self.runs: list[str] = []

    @call(timeout=120)
    async def work(self, label: str, seconds: float) -> None:
        self.runs.append(label)
        await asyncio.sleep(seconds)


async def test_each_call_runs_once_and_top_works_with_either_release(tmp_path):
    released = release_environment(unpack_release("d1267f9c", tmp_path))
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as a, Node("b@127.0.0.1:0", cookie=COOKIE) as b:
        await a.ring.join("mixed")
        await b.ring.join("mixed", [a.id.address])
        await a.start(worker := Worker(), name="worker")
        await a.services.register("worker", "work")

        async with python(released, "-c", OLD, a.id.address, COOKIE) as old:
            async with asyncio.timeout(120):
                while any(len(node.services.offers("work")) < 2 for node in (a, b)):
                    await asyncio.sleep(0.05)

            for variables, port in [({}, a.ring.member("old").node.port), (released, a.id.port)]:
                words = "-m", "clusterkit", "-p", str(port), "-t", "60", "-o", "table", "top", "--interval", "0.1"
                async with python(variables, *words) as top:
                    assert (b"3/3 alive" in await top.stdout.read(), await top.wait()) == (True, 0)

            # Three callers keep each mailbox filled for longer than a call may wait before its node asks about it.
            old.stdin.write(b"\n")
            labels = {f"{node.id.name} {number}": node for node in (a, b) for number in range(6)}
            await asyncio.gather(
                *(node.services.pool(Worker, "work").call(Worker.work, label, 0.4) for label, node in labels.items())
            )
            old.stdin.write(b"\n")
            old_runs = json.loads(await old.stdout.readline())

    assert sorted(old_runs + worker.runs) == [*labels, *(f"old {number}" for number in range(6))]
    assert set(old_runs) & set(labels)
