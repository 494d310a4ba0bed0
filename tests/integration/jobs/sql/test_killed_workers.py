"""With SQLite, a killed worker's job restarts long before its lease ends, even if nobody can see the worker's process."""

import asyncio
import os
import sys
from asyncio.subprocess import PIPE
from dataclasses import replace

import pytest

from clusterkit import current_job, job
from clusterkit.runtime import wall_time
from clusterkit.services.locks.session_files import SessionFiles
from tests.support.nodes import QUICK

LONG_LEASE = replace(QUICK, lock_lease=600)
WORKER = """
import sys, time
from clusterkit import Config, job
from clusterkit.sync import Node

@job
def export() -> int:
    print(flush=True)
    time.sleep(600)

with Node("shop", database=sys.argv[1], config=Config(lock_lease=600)) as node:
    node.jobs.work(export)
    node.jobs.enqueue(export, id="export")
    time.sleep(600)
"""


@job(backoff=0)
def export() -> int:
    return current_job().attempt


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_the_job_of_a_worker_in_another_container_restarts_after_others_have_cleaned_up(make_storage, tmp_path):
    sqlite = make_storage("sqlite")
    worker = await asyncio.create_subprocess_exec(
        *("unshare", "--pid", "--uts", "--fork", "--kill-child", sys.executable, "-c", WORKER, sqlite.url),
        env=os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "container")},
        stdout=PIPE,
    )
    try:
        assert await asyncio.wait_for(worker.stdout.readline(), 60) == b"\n"
    finally:
        worker.kill()
        await worker.communicate()
    passing, staying = await sqlite.start(2, config=LONG_LEASE)
    async with passing.lock("report"):  # a new session frees what dead ones have left
        pass
    staying.jobs.work(export)
    assert await staying.jobs.handle("export").result(60) == 2


def test_the_end_of_a_session_is_remembered_for_a_day(tmp_path):
    files = SessionFiles(tmp_path)
    files.begin("alive/1")
    (tmp_path / "dead@1").touch()
    os.utime(tmp_path / "dead@1", (0, 0))
    assert files.ended() == ["dead/1"]
    files.remember("dead/1")
    files.forget_old(wall_time() + 80_000)
    assert (files.ended(), [files.has_ended(f"{name}/1") for name in ("dead", "alive", "unknown")]) == (
        [],
        [True, False, False],
    )
    files.forget_old(wall_time() + 90_000)
    assert [path.name for path in tmp_path.iterdir()] == ["alive@1"]
    files.close()
