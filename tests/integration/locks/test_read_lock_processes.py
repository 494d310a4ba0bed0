"""Read locks with real processes: a killed reader, and a writer of release 0.4."""

import asyncio
from pathlib import Path

import pytest

from clusterkit import LockTimeout, Node
from clusterkit.testing import Processes
from tests.integration.locks.readers_app import CONFIG
from tests.integration.support.store_members import release_environment, unpack_release
from tests.integration.support.web_servers import isolate_group

isolate_group = pytest.fixture(autouse=True)(isolate_group)
APP = "tests.integration.locks.readers_app"
HUNG = 60.0  # seconds


async def wait_for_queue(node, length):
    async with asyncio.timeout(HUNG):
        while len((await node.locks.list())[0]["queue"]) != length:
            await asyncio.sleep(0.01)


async def test_a_writer_gets_the_lock_when_the_last_reader_is_killed():
    async with Node("locks", config=CONFIG) as node, Processes() as processes:
        for name in ("one", "two"):
            await (await processes.start(name, f"{APP}:read")).reported("reading", timeout=HUNG)
        for name in ("one", "two"):
            with pytest.raises(LockTimeout, match="reading"):
                await node.lock("index", timeout=0).enter()
            processes[name].kill()
            await processes[name].ended(timeout=HUNG)
        async with node.lock("index", timeout=HUNG):  # long before the lease is over
            pass


@pytest.mark.slow
async def test_a_writer_of_release_0_4_takes_its_turn_between_readers(tmp_path):
    release = unpack_release("3a4a0656", tmp_path / "release")
    within = ["env", *map("=".join, release_environment(release).items())]
    async with Node("locks", config=CONFIG) as node, Processes() as processes:
        for name in ("one", "two"):
            await (await processes.start(name, f"{APP}:read")).reported("reading", timeout=HUNG)
        async with node.lock("index", shared=True):
            old = await processes.start("old", f"{APP}:write", within=within)
            assert Path((await old.reported("source", timeout=HUNG))["source"]).is_relative_to(release)
            await wait_for_queue(node, 1)
            for name in ("one", "two"):
                processes[name].kill()
            async with asyncio.timeout(HUNG):
                while len((await node.locks.list())[0]["holders"]) > 1:  # the old member removes the dead readers
                    await asyncio.sleep(0.01)
            late = await processes.start("late", f"{APP}:read")
            await wait_for_queue(node, 2)
            assert not any("token" in report for report in old.reports)
        await old.reported("token", timeout=HUNG)
        assert not late.reports
        await node.topic("leave").publish(None)
        await late.reported("reading", timeout=HUNG)
        async with node.lock("index", shared=True, timeout=0):  # the old member has kept the mark of a reader
            assert (await old.reported("listed", timeout=HUNG))["listed"][0]["name"] == "index"
