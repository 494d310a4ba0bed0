"""A block of ``acquire`` waits for a thread, which calls the same pool through the blocking API."""

import asyncio
import threading

import pytest

from clusterkit import CallTimeout, GenServer, call, sync
from tests.integration.support.web_servers import isolate_group

pytestmark = pytest.mark.quick


class Worker(GenServer):
    @call
    async def work(self) -> str:
        return "done"


@pytest.fixture
def node(tmp_path, monkeypatch):
    async def serve(node):
        await node.start(Worker(), name="worker")
        await node.services.register("worker", "work")

    isolate_group(tmp_path, monkeypatch)
    with sync.Node("pools") as node:
        node.run(serve)
        yield node


def pool_of(node):
    return node.services.pool(Worker, "work", accept_timeout=1)


def test_a_block_that_waits_for_a_blocking_call_of_its_pool_fails(node):
    async def nested(inner):
        async with pool_of(inner).acquire():
            await asyncio.to_thread(node.run, lambda inner: pool_of(inner).call(Worker.work))

    with pytest.raises(CallTimeout, match="a block of acquire"):
        node.run(nested)


def test_a_task_waits_for_the_pool_while_its_block_waits_for_a_thread(node):
    async def beside_a_thread(inner):
        async with pool_of(inner).acquire():
            later = asyncio.create_task(pool_of(inner).call(Worker.work))
            await asyncio.to_thread(threading.Event().wait, 1.5)
            await asyncio.to_thread(node.run, lambda _: asyncio.sleep(1.5))
        return await later

    assert node.run(beside_a_thread) == "done"
