"""Nodes start, join, save and close even while all of asyncio's default threads are busy."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from clusterkit import CacheGroup, Node
from tests.conftest import COOKIE, QUICK, eventually

DEADLINE = 120.0


@pytest.fixture
async def busy() -> AsyncIterator[None]:
    """Keep every default thread busy for as long as the test runs."""
    free = threading.Event()
    count = 2 * (os.cpu_count() or 1) + 40  # over any default
    jobs = [asyncio.ensure_future(asyncio.to_thread(free.wait, 4 * DEADLINE)) for _ in range(count)]
    await asyncio.sleep(0)
    yield
    assert not any(job.done() for job in jobs)
    free.set()
    await asyncio.gather(*jobs)


def own_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name.startswith("clusterkit/")}


@pytest.mark.usefixtures("busy")
async def test_the_node_lifecycle_needs_no_default_executor_thread(tmp_path: Path) -> None:
    before = own_threads()  # the background loop of `clusterkit.sync` lasts as long as its process
    async with asyncio.timeout(DEADLINE):
        async with (
            Node("a@localhost:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path / "a") as a,
            Node("b@127.0.0.1:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path / "b") as b,
        ):
            await a.ring.join("busy")
            await b.ring.join("busy", [a.id.address])  # by its name, which is looked up
            assert await CacheGroup(b, "scores", str.upper).get("key") == "KEY"
            await b.aclose(leave=False)
        async with Node("b@127.0.0.1:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path / "b") as b:
            assert b.id.incarnation
        await eventually(lambda: own_threads() <= before)
