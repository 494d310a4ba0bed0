"""Pydantic's `AwareDatetime` keeps its zone, except while a member of the previous release could not read that."""

import asyncio
import os
import sys
from datetime import datetime
from subprocess import PIPE
from zoneinfo import ZoneInfo

import pytest
from pydantic import AwareDatetime

from clusterkit import GenServer, Node, call, job
from clusterkit.base.previous_release import ALL_LINKS
from clusterkit.testing import SimCluster, simulate
from tests.conftest import COOKIE
from tests.integration.support.store_members import release_environment, unpack_previous

SOLD = datetime(2027, 1, 1, 0, 30, tzinfo=ZoneInfo("Europe/Berlin"))
OLD_MEMBER = """
import asyncio, sys
from pydantic import AwareDatetime
from clusterkit import GenServer, Node, call

class Ledger(GenServer):
    @call
    async def book(self, times: list[AwareDatetime]) -> str:
        return str(times[0])

async def main():
    async with Node("old@127.0.0.1:0", cookie=sys.argv[1]) as node:
        await node.start(Ledger(), name="ledger")
        await node.ring.join("test", [sys.argv[2]])
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await node.ring.leave()

asyncio.run(main())
"""


class Ledger(GenServer):
    @call(timeout=30)
    async def book(self, times: list[AwareDatetime]) -> str:
        return str(times[0])


@job
async def remind(at: AwareDatetime) -> str:
    return str(at.tzinfo)


@pytest.fixture(autouse=True)
def _no_earlier_nodes():
    ALL_LINKS.clear()


def test_a_job_and_a_store_keep_the_zone():
    async def main():
        async with SimCluster(2) as sim:
            await sim["a"].store("times", type=AwareDatetime).put("sold", SOLD)
            sim["b"].jobs.work(remind)
            handle = await sim["a"].jobs.enqueue(remind, await sim["b"].store("times", type=AwareDatetime).get("sold"))
            return await handle.result(timeout=60)

    assert simulate(main, seed=1) == "Europe/Berlin"


@pytest.mark.slow
async def test_the_previous_release_gets_utc_and_the_zone_travels_when_it_has_left(tmp_path):
    environment = os.environ | release_environment(unpack_previous(tmp_path))
    async with Node("new@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("test")
        await node.start(Ledger(), name="ledger")
        old = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            OLD_MEMBER,
            COOKIE,
            node.id.address,
            stdin=PIPE,
            stdout=PIPE,
            env=environment,
            cwd=tmp_path,
        )
        try:
            await old.stdout.readline()
            assert await node.ref(Ledger, "ledger", on="old").proxy.book([SOLD]) == "2026-12-31 23:30:00+00:00"
        finally:
            await old.communicate(b"")
        async with asyncio.timeout(30):
            while await node.ref(Ledger, "ledger", on="new").proxy.book([SOLD]) != str(SOLD):
                await asyncio.sleep(0.05)
