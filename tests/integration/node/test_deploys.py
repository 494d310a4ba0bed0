"""Deploys with real processes: a child that backs off, and a member of release 0.4 next to a closing node."""

import asyncio
from pathlib import Path

import pytest

from clusterkit import Node, NoSuchServer
from clusterkit.testing import Processes
from tests.integration.node.deployed_app import App, Finder, Pool
from tests.integration.support.store_members import release_environment, unpack_release
from tests.integration.support.web_servers import isolate_group

isolate_group = pytest.fixture(autouse=True)(isolate_group)
APP = "tests.integration.node.deployed_app"
HUNG = 60.0  # seconds


async def test_a_child_in_another_process_returns_after_many_failed_starts(tmp_path):
    (database := tmp_path / "database").write_text("before")
    async with asyncio.timeout(HUNG), Node("deploy") as node, Processes() as processes:
        process = await processes.start("app", f"{APP}:supervise", str(database))
        name = (await process.reported("name", timeout=HUNG))["name"]
        pool = node.ref(Pool, "pool", on=name)
        database.unlink()
        await pool.cast(Pool.crash)
        while "FileNotFoundError" not in process.tail():
            await asyncio.sleep(0.05)
        with pytest.raises(NoSuchServer):
            await pool.with_(timeout=HUNG).call(Pool.query)
        (child,) = await node.ref(App, "app", on=name).with_(timeout=HUNG).call(App.which_children)
        assert child.state in ("restarting", "starting")
        (tmp_path / "new").write_text("after")
        (tmp_path / "new").rename(database)
        assert await pool.with_(retry=100, timeout=HUNG).call(Pool.query) == "after"
        process.terminate()
        assert await process.ended(timeout=HUNG) == 0


@pytest.mark.slow
async def test_a_member_of_release_0_4_stops_choosing_a_closing_node(tmp_path):
    release = unpack_release("3a4a0656", tmp_path / "release")
    within = ["env", *map("=".join, release_environment(release).items())]
    seen = []
    async with Processes() as processes:
        async with Node("deploy") as node:
            old = await processes.start("old", f"{APP}:ask", within=within)
            about = await old.reported("source", timeout=HUNG)
            assert Path(about["source"]).is_relative_to(release)
            finder = node.ref(Finder, "finder", on=about["name"]).with_(timeout=HUNG)
            assert len(await finder.call(Finder.owners)) == 2

            async def hand_over():
                seen.append(await finder.call(Finder.owners))

            node.ring.before_leave(hand_over)
        assert seen == [[about["name"]]]
