"""A web worker closes its source while it still owns keys of a cache."""

import asyncio
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from clusterkit import CacheGroup, Node, web
from tests.conftest import eventually
from tests.integration.cache.cache_source import Source, owned, serving


@pytest.mark.parametrize("error", [OSError("the pool is closed"), KeyError("pool")], ids=repr)
async def test_a_worker_that_stops_without_a_signal_fails_no_read_of_another(error):
    source, values = Source(), []

    @asynccontextmanager
    async def with_cache(app):
        own = CacheGroup(app.state.node, "scores", source.load, negative_ttl=60)
        await eventually(lambda: serving("scores", node) == serving("scores", app.state.node) == 2)
        yield
        source.error = error
        await own.get_many([owned(own)])
        values.append(await scores.get(owned(own), timeout=30))

    async with Node("site") as node:
        scores = CacheGroup(node, "scores", Source(**{"*": 7}).load, owner_timeout=20)
        async with web.lifespan("site", app_lifespan=with_cache)(SimpleNamespace(state=SimpleNamespace())):
            pass
    assert values == [7]
    assert len(source.asked) == 2


WORKER = """
import atexit, sys, threading, time
import clusterkit.sync

def linger():
    while threading.main_thread().is_alive():
        time.sleep(0.01)
    print("the main thread has ended", flush=True)
    sys.stdin.read()

async def create_group(member):
    clusterkit.CacheGroup(member, "scores", fail)

async def fail(key):
    raise OSError("the pool is closed")

node = clusterkit.sync.Node("site")
node.run(create_group)
"""


@pytest.mark.parametrize(
    ("ending", "is_stopping"), [("atexit.register(linger)", True), ("threading.Thread(target=linger).start()", False)]
)
async def test_a_blocking_node_is_stopping_when_no_thread_of_its_program_is_left(ending, is_stopping):
    async with Node("site") as node:
        scores = CacheGroup(node, "scores", len, owner_timeout=20)
        pipes = dict.fromkeys(["stdin", "stdout"], asyncio.subprocess.PIPE)
        worker = await asyncio.create_subprocess_exec(sys.executable, "-c", WORKER + ending, **pipes)
        try:
            assert await worker.stdout.readline()
            await eventually(lambda: serving("scores", node) == 2)
            found = await scores.get_many(map(str, range(50)), timeout=30)
        finally:
            await worker.communicate(b"\n")
    assert (not found.failed) == is_stopping
