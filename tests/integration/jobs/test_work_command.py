"""`clusterkit jobs work` and blocking workers, as real processes in an empty folder."""

import asyncio
import shlex
import signal
import sys
from contextlib import suppress
from pathlib import Path
from textwrap import dedent

import pytest

from clusterkit import Node
from tests.conftest import COOKIE
from tests.integration.cli.test_cli import COMMAND, environment
from tests.support.nodes import eventually
from tests.support.pages import ROOT, blocks_of

pytestmark = pytest.mark.slow

DATABASE = "sqlite:///shop.db"
WORK = (*COMMAND, "--group", "shop", "jobs", "work")
TASKS = f"""
import asyncio, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import clusterkit.sync
from clusterkit import current_job, job

node = clusterkit.sync.Node("shop", database={DATABASE!r})

@job(retries=1, backoff=1.5)
def flaky() -> None:
    if current_job().attempt == 1:
        raise ValueError("first\\nattempt")

@job
async def other() -> None: ...

@job(retries=0)
def gated() -> str:
    Path("started").touch()
    while not Path("gate").exists():
        time.sleep(0.02)
    with ThreadPoolExecutor() as pool:
        pool.submit(node.jobs.enqueue, other, id="next").result()
    return asyncio.run(asyncio.to_thread(str.upper, "done"))
"""


class Program:
    """A child process whose output and errors are collected in ``lines``."""

    def __init__(self, process):
        self.process, self.lines = process, []
        self.reading = asyncio.create_task(self._read())

    async def _read(self):
        async for line in self.process.stdout:
            self.lines.append(line.decode().rstrip("\n"))

    def count(self, text):
        return sum(text in line for line in self.lines)

    async def printed(self, text, times=1):
        await eventually(lambda: self.count(text) >= times or self.reading.done())
        assert self.count(text) >= times, self.lines

    async def code(self):
        await asyncio.wait_for(self.reading, 90)
        return await self.process.wait()


@pytest.fixture
async def start(tmp_path, monkeypatch):
    """Start programs in an empty folder. Nodes of this process join their groups."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.delenv("CLUSTERKIT_COOKIE", raising=False)
    env = environment(CLUSTERKIT_LOCAL_DIR=str(tmp_path / "local"), PYTHONDONTWRITEBYTECODE="1")
    del env["CLUSTERKIT_COOKIE"]
    programs = []

    async def start(*command, **variables):
        pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
        programs.append(Program(await asyncio.create_subprocess_exec(*command, env=env | variables, **pipes)))
        return programs[-1]

    yield start
    for program in programs:
        with suppress(ProcessLookupError):
            program.process.kill()
        await program.code()


async def test_the_guide_gives_a_running_worker_with_one_module_and_one_command(start, tmp_path):
    module, command, producer = list(blocks_of(ROOT / "docs/guides/jobs.md"))[:3]
    (tmp_path / "tasks.py").write_text(module.text)
    worker = await start(*COMMAND, *shlex.split(command.text)[1:])
    await worker.printed("runs 1 job, 10 at a time: thumbnail")
    program = await start(sys.executable, "-c", producer.text, CLUSTERKIT_WATCHDOG="none")  # it warns of stalls
    assert (await program.code(), program.lines) == (0, producer.prints.splitlines())
    await worker.printed("done thumbnail")
    worker.process.terminate()
    assert (await worker.code(), worker.lines[-1]) == (0, "stopped")


async def test_a_burst_runs_the_selected_jobs_and_their_retries(start, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    async with Node("shop", database=DATABASE) as node:
        await node.jobs.enqueue("flaky", id="a")
        await node.jobs.enqueue("flaky", id="tomorrow", delay=86_400)
        await node.jobs.enqueue("other", id="b")
        worker = await start(*WORK, "tasks.py", "--burst", "--only", "flaky", "--concurrency", "2")
        assert await worker.code() == 0
        states = {info.id: info.state async for info in node.jobs.list()}
    assert states == {"a": "done", "tomorrow": "scheduled", "b": "waiting"}
    assert worker.count("runs 1 job, 2 at a time: flaky") == 1
    assert [
        worker.count(text) for text in ("retried flaky a (", "1): ValueError: first attempt", "done flaky a (")
    ] == [1, 1, 1]


@pytest.mark.parametrize(("options", "expected"), [((), "abc"), (("--order", "turns"), "acb")])
async def test_the_order_of_one_slot_is_an_option(start, tmp_path, options, expected):
    (tmp_path / "tasks.py").write_text("from clusterkit import job\n@job\ndef mail(): ...\n@job\ndef bill(): ...")
    async with Node("shop", database=DATABASE) as node:
        for name, job_id in [("mail", "a"), ("mail", "b"), ("bill", "c")]:
            await node.jobs.enqueue(name, id=job_id)
        worker = await start(*WORK, "tasks.py", "--database", DATABASE, "--burst", "--concurrency", "1", *options)
        assert await worker.code() == 0
        starts = sorted([(info.started_at, info.id) async for info in node.jobs.list()])
    assert "".join(job_id for _, job_id in starts) == expected


async def test_a_burst_waits_for_a_parent_that_is_woken_late(start, tmp_path):
    (tmp_path / "tasks.py").write_text(
        dedent("""
        import asyncio
        from clusterkit import current_job, job
        from clusterkit.jobs.storage.family import Families

        async def settle_late(self, ids, settle=Families.settle):  # as after thousands of children
            await asyncio.sleep(1.5)
            await settle(self, ids)

        Families.settle = settle_late

        @job
        def child() -> None: ...

        @job
        def parent() -> None:
            current_job().call("child", child)
        """)
    )
    async with Node("shop", database=DATABASE) as node:
        handle = await node.jobs.enqueue("parent")
        worker = await start(*WORK, "tasks", "--burst", "--database", DATABASE)
        assert (await worker.code(), (await handle.info()).state) == (0, "done")


async def test_schedules_of_the_module_run_on_a_node_with_an_address(start, tmp_path):
    (tmp_path / "tasks.py").write_text(
        "from clusterkit import cron, job\n"
        '@cron("* * * * * *", timezone=" asia/TOKYO", args=[1])\n@job\ndef tick(number: int) -> None: ...\n'
    )
    (tmp_path / "node.toml").write_text('modules = ["tasks"]\nring = "shop"\nconcurrency = 3\njob-drain-timeout = 5\n')
    options = "--address", "w@127.0.0.1:0", "--config", "node.toml", "--database", DATABASE
    worker = await start(*COMMAND, "jobs", "work", *options, CLUSTERKIT_COOKIE=COOKIE)
    await worker.printed("done tick tick@", 2)
    assert worker.count("schedule tick: tick at * * * * * * (Asia/Tokyo)") == worker.count("3 at a time") == 1
    worker.process.send_signal(signal.SIGINT)
    assert await worker.code() == 0


@pytest.mark.parametrize(
    ("text", "words", "expected"),
    [
        ("", ["absent"], "No module named 'absent'"),
        ("\nimport absent", ["tasks"], "tasks.py:2"),
        ("import sys; sys.exit(0)", ["tasks"], "cannot import tasks: SystemExit(0)"),
        ("def plain(): ...", ["tasks"], "module tasks has no jobs"),
        (TASKS, ["tasks", "--only", "flakey"], "there is no job 'flakey': the jobs are flaky, gated, other"),
    ],
    ids=["missing", "failing", "exiting", "empty", "unknown job"],
)
async def test_a_mistake_is_named_before_a_node_starts(start, tmp_path, text, words, expected):
    (tmp_path / "tasks.py").write_text(text)
    worker = await start(*WORK, *words)
    assert (await worker.code(), worker.count(expected), len(worker.lines)) == (2, 1, 2), worker.lines
    assert not (tmp_path / "shop.db").exists()


async def test_a_node_that_cannot_open_is_reported_in_one_line(start, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    worker = await start(*WORK, "tasks", "--database", "sqlite:///absent/shop.db")
    assert (await worker.code(), worker.count("absent/shop.db"), len(worker.lines)) == (1, 1, 1), worker.lines


async def test_reloading_survives_a_broken_edit(start, tmp_path):
    module = tmp_path / "tasks.py"
    module.write_text(TASKS)
    worker = await start(*WORK, "tasks", "--reload")
    await worker.printed("runs 3 jobs")
    module.write_text(TASKS + "def (")
    await worker.printed("the worker starts when the file is saved again")
    module.write_text(TASKS + "@job\ndef added(): ...")
    await worker.printed("runs 4 jobs")
    worker.process.terminate()
    assert await worker.code() == 0


BLOCKING = {
    "run_until_signal": "print(node.run_until_signal())",
    "with block": "with node: wait()",
    "exit of the process": "node.open(); wait()",
}


@pytest.mark.parametrize("kind", ["command", *BLOCKING])
async def test_a_draining_job_can_use_the_node_and_thread_pools(start, tmp_path, kind):
    (tmp_path / "tasks.py").write_text(TASKS)
    program = f"""
        import signal, sys
        from tasks import gated, node, time
        def wait():
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
            node.jobs.enqueue(gated, id="job")
            time.sleep(600)
        node.jobs.work(gated)
        {BLOCKING.get(kind)}
    """
    command = (*WORK, "tasks", "--only", "gated") if kind == "command" else (sys.executable, "-c", dedent(program))
    async with Node("shop", database=DATABASE) as node:
        worker = await start(*command)
        if kind in ("command", "run_until_signal"):
            await node.jobs.enqueue("gated", id="job")
        await eventually((tmp_path / "started").exists)
        worker.process.terminate()
        async with asyncio.timeout(60):
            while (await node.jobs.counts())[0].workers:  # it has begun to drain when it no longer offers to work
                await asyncio.sleep(0.05)
        (tmp_path / "gate").touch()
        assert await worker.code() == 0, worker.lines
        job = await node.jobs.handle("job").info()
        assert (job.state, job.attempts, job.result) == ("done", 1, "DONE"), job.error
        assert (await node.jobs.handle("next").info()).state == "waiting"


async def test_an_attempt_that_is_cut_short_does_not_count(start, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    async with Node("shop", database=DATABASE) as node:
        handle = await node.jobs.enqueue("gated")
        worker = await start(*WORK, "tasks", "--job-drain-timeout", "0.2")
        await eventually((tmp_path / "started").exists)
        worker.process.terminate()
        assert (await worker.code(), worker.count("interrupted gated")) == (0, 1)
        job = await handle.info()
        assert (job.state, job.attempts, job.error) == ("waiting", 0, None)


FROZEN = """
    import gc
    import os
    from clusterkit import job

    class Journal:
        def __del__(self, write=os.write):
            write(1, b"the journal is closed\\n")

    journal = Journal()
    journal.itself = journal

    @job
    def look():
        return [any(one is wanted for one in gc.get_objects()) for wanted in (job, journal)]
"""


async def test_the_collector_skips_the_package_but_not_the_program(start):
    Path("frozen.py").write_text(dedent(FROZEN))
    async with Node("shop", database="sqlite:///jobs.db") as node:
        handle = await node.jobs.enqueue("look")
        worker = await start(*WORK, "frozen", "--database", "sqlite:///jobs.db", "--burst")
        assert (await worker.code(), await handle.result()) == (0, [False, True]), worker.lines
    assert worker.count("the journal is closed") == 1


async def test_a_worker_without_a_storage_prints_only_the_refusal(start, tmp_path):
    (tmp_path / "tasks.py").write_text("from clusterkit import job\n@job\ndef mail(): ...")
    worker = await start(*WORK, "tasks", CLUSTERKIT_TEST_KEEPS="")
    assert await worker.code() == 2
    assert (worker.count("has no storage"), worker.count("jobs are kept")) == (1, 0)


async def test_a_burst_runs_a_unique_job_that_had_to_wait_for_its_predecessor(start, tmp_path):
    (tmp_path / "tasks.py").write_text(
        dedent("""
        import asyncio
        from clusterkit import current_job, job

        @job(unique_key="page")
        async def index(page: int, is_first: bool) -> None:
            if is_first:
                await current_job().node.jobs.enqueue(index, page, False)
                await asyncio.sleep(2)
        """)
    )
    async with Node("shop", database=DATABASE) as node:
        await node.jobs.submit("index", [7, True], unique_key=7)
        assert await (await start(*WORK, "tasks", "--burst", "--database", DATABASE)).code() == 0
        assert [info.state async for info in node.jobs.list()] == ["done", "done"]
