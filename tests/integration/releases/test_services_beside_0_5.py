"""Caches, their status and the scheduler, with processes of 0.5.0 and of this release side by side."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager

import pytest

from clusterkit import CacheGroup, CallTimeout, Config, ConfigError, LoadFailed, Node
from clusterkit.portal import Portal
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler import Agent, Task, Transfer
from clusterkit.store.local import LocalStore
from tests.conftest import COOKIE, eventually
from tests.integration.cache.cache_source import Source, owned, serving
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

CACHE = """
import asyncio, sys
from clusterkit import CacheGroup, Config, GenServer, Node
from clusterkit.metrics.collector import to_families
from clusterkit.metrics.serving import COMMAND_SERVER

async def main():
    async with Node("old@127.0.0.1:0", cookie=sys.argv[2], config=Config(watchdog=None)) as node:
        await node.ring.join("mixed", [sys.argv[1]])
        CacheGroup(node, "scores", lambda key: asyncio.sleep(600), load_timeout=600, owner_timeout=60)
        reading = await node.ref(GenServer, COMMAND_SERVER, on="new").with_(timeout=60).call("metrics")
        print("clusterkit_cache_bytes" in reading, bool(to_families({"new": reading})), flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""
TAKER = """
import asyncio, sys
from clusterkit import CacheGroup, Config, Node

async def main():
    async with Node("old@127.0.0.1:0", cookie=sys.argv[2], config=Config(watchdog=None)) as node:
        await node.ring.join("mixed", [sys.argv[1]])
        cache = CacheGroup(node, "scores", lambda key: "fresh", ttl=600, stale_if_error=600, owner_timeout=60)
        while keys := await asyncio.to_thread(sys.stdin.readline):
            print(*[await cache.get(key, timeout=60) for key in keys.split()], flush=True)

asyncio.run(main())
"""
SCHEDULER = """
import asyncio, sys
from clusterkit.portal import PortalClient
from clusterkit.portal.scheduler import Agent, Task, Transfer

async def main():
    tasks = {"nap": Task(("sleep", "600"))}
    async with PortalClient(sys.argv[1]) as keys, Transfer(keys), Agent("old", tasks, keys, sys.argv[2], lease=60):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return release_environment(unpack_release("69535a52", tmp_path_factory.mktemp("release")))


@asynccontextmanager
async def python(variables, *words):
    pipe, variables = asyncio.subprocess.PIPE, os.environ | variables | {"CLUSTERKIT_COOKIE": COOKIE}
    process = await asyncio.create_subprocess_exec(sys.executable, *words, env=variables, stdin=pipe, stdout=pipe)
    try:
        yield process
    finally:
        process.stdin.close()
        await process.communicate()


async def test_both_releases_report_a_failing_cache_and_an_old_owner_only_times_out(released):
    async with Node("new@127.0.0.1:0", cookie=COOKIE, config=Config(watchdog=None)) as node:

        async def run(variables, *words):
            async with python(variables, "-m", "clusterkit", "-p", str(node.id.port), "-t", "60", *words) as process:
                return (await process.stdout.read()).decode(), await process.wait()

        await node.ring.join("mixed")
        source = Source()
        source.error = OSError("no\x1b[2J database")
        cache = CacheGroup(node, "scores", source.load, stale_if_error=60, owner_timeout=60)
        async with python(released, "-c", CACHE, node.id.address, COOKIE) as old:
            assert await old.stdout.readline() == b"True True\n"  # it exports the metrics that it knows
            await eventually(lambda: serving("scores", node) == 2, 60)
            with pytest.raises(CallTimeout):
                await cache.get(next(key for key in map(str, range(999)) if not cache.is_owner(key)), timeout=1)
            with pytest.raises(LoadFailed):
                await cache.get(owned(cache), timeout=60)
            for variables in (released, {}):
                for _ in range(5):  # a member of a busy machine may answer too late
                    text, code = await run(variables, "-o", "table", "status", "--strict")
                    if code == 0:
                        break
                assert (code, "cache 'scores' failed" in text, "\x1b" in text) == (0, True, False), text
                assert "NoSuchMethod" not in text


async def test_an_old_owner_does_not_take_an_expired_value_for_a_fresh_one(released):
    async with Node("new@127.0.0.1:0", cookie=COOKIE, config=Config(watchdog=None)) as node:
        await node.ring.join("mixed")
        source, keys = Source(**{"*": "expired"}), [str(number) for number in range(40)]
        cache = CacheGroup(node, "scores", source.load, ttl=0.001, stale_if_error=600, owner_timeout=60)
        assert len(await cache.get_many(keys, timeout=60)) == 40
        source.values["*"] = "fresh"
        async with python(released, "-c", TAKER, node.id.address, COOKIE) as old:

            async def read(some):
                old.stdin.write(f"{' '.join(some)}\n".encode())
                return (await old.stdout.readline()).decode().split()

            await eventually(lambda: serving("scores", node) == 2, 60)
            assert await read(keys[:20]) == ["fresh"] * 20
            await node.aclose()
            assert await read(keys[20:]) == ["fresh"] * 20


async def test_a_worker_moves_to_an_old_agent_but_not_away_from_it(released, tmp_path):
    async with LocalStore() as store, Portal(store, "127.0.0.1:0") as portal:
        keys, tasks = StoreKeys(store), {"nap": Task(("sleep", "600"))}
        async with Transfer(keys) as transfer, Agent("new", tasks, keys, tmp_path / "new", lease=60):

            def hosts():
                return [row["host"] for row in transfer.workers() if row["state"] == "running"]

            await eventually(transfer.hosts, 60)
            await transfer.create("nap", 2)
            await eventually(lambda: len(hosts()) == 2, 60)
            async with python(released, "-c", SCHEDULER, portal.address, str(tmp_path / "old")), asyncio.timeout(100):
                await eventually(lambda: len(transfer.hosts()) == 2, 60)
                while hosts() != ["old", "new"]:  # the old Transfer may complete a restart on the same host
                    await transfer.restart("nap-1", spread=True)
                    await eventually(lambda: len(hosts()) == 2, 60)
                with pytest.raises(ConfigError, match="upgrade"):
                    await transfer.restart("nap-1", spread=True)
                assert hosts() == ["old", "new"]
