"""Jobs with ``process="spawn"``, whose children are fresh interpreters."""

import logging
import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from clusterkit import TLS, ConfigError, JobFailed, Node, hooks, job
from tests.certificates import Authority
from tests.conftest import COOKIE, QUICK, eventually
from tests.integration.jobs import spawned_jobs
from tests.integration.jobs.spawned_jobs import hang, in_steps, look, save
from tests.integration.jobs.test_process_jobs import WAIT, is_running, own_pid, pids_in, run


@pytest.fixture
async def node(start_node):
    return await start_node("worker")


@pytest.mark.slow
async def test_a_child_imports_the_program_and_inherits_nothing(node, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(spawned_jobs, "CHANGED", ["in the worker"])
    monkeypatch.setattr(os, "fork", None)
    monkeypatch.setenv("IMPORT_SECONDS", "2.1")  # longer than the job's timeout
    caplog.set_level(logging.INFO, "shop")
    hooks.around(spawned_jobs.select_tenant, kinds=["job"])
    with closing(sqlite3.connect(tmp_path / "site.db", isolation_level=None)) as db:
        db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE row (who)")
        node.jobs.work(look, save, in_steps, hang)
        pid, changed, tenant = await run(node, look)
        assert (changed, tenant) == ([], "look")
        os.kill(pid, signal.SIGTERM)
        assert await run(node, save, str(tmp_path / "site.db")) == 1
        assert db.execute("SELECT * FROM row").fetchall() == [("job",)]
    assert [(record.getMessage(), record.order) for record in caplog.records if record.name == "shop"] == [
        ("saved a row", 7)
    ]
    assert await run(node, in_steps) == pid != os.getpid()
    handle = await node.jobs.enqueue(hang, str(tmp_path / "pids"))
    pids = await pids_in(tmp_path / "pids")
    await handle.cancel()
    await eventually(lambda: not any(map(is_running, pids)), WAIT)


@pytest.mark.slow
async def test_both_kinds_of_children_serve_one_worker_with_tls(tmp_path):
    with closing(sqlite3.connect(tmp_path / "site.db")) as db:
        db.execute("CREATE TABLE row (who)")
    files = Authority().files(tmp_path, "worker")
    tls = TLS.from_files(files.certificate, files.key, files.authority)
    async with Node("worker@127.0.0.1:0", cookie=COOKIE, tls=tls, config=QUICK) as node:
        await node.ring.join("secure")
        node.jobs.work(save, in_steps, own_pid)
        assert await run(node, save, str(tmp_path / "site.db")) == 1
        pids = {await run(node, in_steps), await run(node, own_pid)}
    assert len(pids) == 2
    assert not any(map(is_running, pids))


@pytest.mark.slow
async def test_a_job_does_not_run_without_a_hook_that_its_child_cannot_import(node):
    hooks.around(lambda _: None, kinds=["job"])
    node.jobs.work(look)
    with pytest.raises(JobFailed, match="without the hook .*<lambda>"):
        await run(node, look)


async def test_a_function_that_cannot_be_imported_is_refused_by_work(node):
    @job(process="spawn")
    def local() -> None: ...

    with pytest.raises(ConfigError, match="local.*top level"):
        node.jobs.work(local)
    with pytest.raises(ConfigError, match="spawn"):
        job(process="forkserver")


SCRIPT = """
import logging, sys
from dataclasses import dataclass
import clusterkit.sync
from clusterkit import JobFailed, hooks, job

node = clusterkit.sync.Node("script")
logging.basicConfig(stream=sys.stdout, format="%(message)s")
logging.getLogger("clusterkit").setLevel(logging.CRITICAL)
hooks.around(lambda work: logging.warning("hook"), kinds=["job"])

@dataclass
class Size:
    width: int

@job(process="spawn", retries=0)
def widen(size: Size) -> Size:
    return Size(size.width + node.store("counts").increment("runs"))

node.jobs.work(widen)
if __name__ == "__main__" or sys.argv[1] == "unguarded":
    with node:
        try:
            print(node.jobs.enqueue(widen, Size(1)).result(60))
        except JobFailed as failed:
            print(failed.error)
        print(len(list(node.jobs.list())), "job")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "expected"), [("guarded", "hook\nSize(width=2)"), ("unguarded", '__name__ == "__main__"')]
)
def test_a_script_is_imported_again_and_cannot_run_twice(tmp_path, how, expected):
    (tmp_path / "script.py").write_text(SCRIPT)
    environment = os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path)}
    output = subprocess.check_output(
        [sys.executable, "script.py", how], cwd=tmp_path, env=environment, text=True, timeout=120
    )
    assert expected in output
    assert (output.count("hook"), output.splitlines()[-1]) == (how == "guarded", "1 job")
