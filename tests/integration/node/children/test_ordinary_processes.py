"""Children and the processes of jobs do what a spawned process of `multiprocessing` does, which each test also runs."""

import asyncio
import json
import os
import re
import threading
from contextlib import suppress
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import psutil
import pytest

from clusterkit import job
from tests.integration.node.children.child_app import Worker, serve
from tests.integration.node.children.family import WAIT, is_running, run, worker_on
from tests.support.nodes import eventually

pytestmark = pytest.mark.slow

OURS = ["child", "spawned", "forked"]
WRITTEN = dict.fromkeys(["text", "bytes", "thread", "pool", "exit"], "written") | {"parent": "once"}
APP = Path(__file__).with_name("ordinary_app.py")


def result_of(folder, *arguments):
    code, output = run(folder, APP, *arguments)
    found = re.search("result: (.*)", output)
    assert (code, bool(found)) == (0, True), output
    return json.loads(found[1])


@pytest.mark.parametrize("way", ["multiprocessing", *OURS])
def test_files_threads_and_exit_functions_finish_at_a_normal_end(tmp_path, way):
    assert result_of(tmp_path, "files", way) == WRITTEN
    assert "Traceback" not in (tmp_path / "output").read_text()


@pytest.mark.parametrize(("way", "method"), [("child", "spawn"), ("spawned", "forkserver"), ("forked", "spawn")])
def test_the_node_may_itself_run_in_a_process_of_multiprocessing(tmp_path, way, method):
    assert result_of(tmp_path, "files", way, method) == WRITTEN


@pytest.mark.parametrize("way", ["here", *OURS])
def test_each_record_passes_each_filter_once_as_in_one_process(tmp_path, way):
    assert result_of(tmp_path, "logs", way) == [
        ["card **** imported1 main1", "paid imported3 main3"],
        ["card **** imported1 main1 handler1", "paid imported3 main3 handler2"],
    ]
    assert re.findall("unhandled .*", (tmp_path / "output").read_text()) == ["unhandled ****"]


@pytest.mark.parametrize("imports", ["EARLY", "LATE"])
@pytest.mark.parametrize("way", ["multiprocessing", *OURS])
def test_shared_memory_of_the_parent_outlasts_a_process_that_has_used_it(tmp_path, monkeypatch, way, imports):
    monkeypatch.setenv(f"IMPORTS_{imports}", "1")
    assert result_of(tmp_path, "memory", way) == 7
    assert "leaked" not in (tmp_path / "output").read_text()


@pytest.mark.parametrize(
    ("scenario", "way"),
    [*(("parallel", way) for way in ["multiprocessing", *OURS]), *(("killed", way) for way in OURS)],
)
def test_joblib_computes_and_leaves_no_file(tmp_path, scenario, way):
    assert result_of(tmp_path, scenario, way) == ["1e+06 from 1 file", []]


@pytest.mark.parametrize("way", ["multiprocessing", "child"])
def test_a_proxy_of_a_manager_reaches_the_process(tmp_path, way):
    assert result_of(tmp_path, "manager", way) == "reached"


@pytest.mark.parametrize("way", ["child", "spawned"])
def test_a_fresh_interpreter_may_choose_its_start_method_after_its_parent_has(tmp_path, way):
    assert result_of(tmp_path, "method", way) == "spawn"


def test_a_fork_waits_for_its_threads_although_a_daemon_thread_has_forked_it(tmp_path):
    assert result_of(tmp_path, "blocking", "forked") == "written"


def test_a_fork_runs_its_own_finalizers_of_multiprocessing_and_none_of_its_parent(tmp_path):
    assert result_of(tmp_path, "finalizers", "forked") == [False, False]


def test_a_fork_that_unfreezes_the_heap_does_not_write_the_buffers_of_its_parent(tmp_path):
    assert result_of(tmp_path, "unfrozen", "forked") == "once"


@job(process=True, retries=0)
def stubborn(path: str) -> None:
    os.system(f"trap '' TERM; echo $$ > '{path}.new'; mv '{path}.new' '{path}'; exec sleep 600")


async def test_a_command_that_ignores_sigterm_ends_with_its_cancelled_job(node, tmp_path):
    node.jobs.work(stubborn)
    handle = await node.jobs.enqueue(stubborn, str(path := tmp_path / "pid"))
    await eventually(path.exists, WAIT)
    command = psutil.Process(int(path.read_text()))
    try:
        await handle.cancel()
        await eventually(lambda: not is_running(command), WAIT)
    finally:
        with suppress(psutil.NoSuchProcess):
            command.kill()


@job(process=True, retries=0, recycle_after=1)
def leave_a_thread() -> None:
    threading.Thread(target=threading.Event().wait, daemon=False).start()


async def test_a_jobs_process_whose_thread_never_ends_is_killed_and_the_log_says_why(node, caplog):
    node.jobs.work(leave_a_thread)
    await (await node.jobs.enqueue(leave_a_thread)).result(timeout=WAIT)
    await eventually(lambda: "for its threads" in caplog.text, WAIT)


# -- the threads of numeric libraries


@pytest.fixture
def _twelve_cores(monkeypatch):
    monkeypatch.setattr(os, "process_cpu_count", lambda: 12)
    for name in [name for name in os.environ if name.endswith("_THREADS")]:
        monkeypatch.delenv(name)


async def variables_of(node, children):
    return await worker_on(node, children.nodes[0]).call(Worker.variables)


@pytest.mark.usefixtures("_twelve_cores")
async def test_a_child_shares_the_cores_with_the_children_of_all_calls(node):
    first, second = await asyncio.gather(node.start_processes(serve, 2), node.start_processes(serve, 1))
    assert [set((await variables_of(node, children)).values()) for children in (first, second)] == [{"4"}, {"4"}]
    await first.aclose()
    assert (await variables_of(node, await node.start_processes(serve, 1)))["OMP_NUM_THREADS"] == "6"


@pytest.mark.usefixtures("_twelve_cores")
@pytest.mark.parametrize("name", ["OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS"])
async def test_a_variable_of_the_user_is_kept(node, monkeypatch, name):
    monkeypatch.setenv(name, "5")
    variables = await variables_of(node, await node.start_processes(serve, 1))
    assert variables[name] == "5"
    assert (len(variables) == 1) == (name == "OMP_NUM_THREADS")


NUMPY_PROGRAM = """
import asyncio, os, threading
import numpy
from clusterkit import Node

def serve(node):
    numpy.ones((500, 500)) @ numpy.ones((500, 500))
    native = set(map(int, os.listdir("/proc/self/task"))) - {thread.native_id for thread in threading.enumerate()}
    os.write(1, b"more threads: %d\\n" % len(native))

async def main():
    async with Node("shop") as node:
        await node.start_processes(serve, 2)

if __name__ == "__main__":
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
    asyncio.run(main())
"""


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="it counts the threads in /proc")
@pytest.mark.usefixtures("_twelve_cores")
def test_numpy_at_the_top_of_the_script_starts_no_threads_in_two_children_on_two_cores(tmp_path):
    (tmp_path / "matrices.py").write_text(NUMPY_PROGRAM)
    code, output = run(tmp_path, "matrices.py")
    assert (code, output.count("more threads: 0")) == (0, 2), output


CREATES = """
import asyncio, os
from clusterkit import Node

def serve(node):
    from multiprocessing.shared_memory import SharedMemory
    print("name:", SharedMemory(create=True, size=1).name)
    os._exit(1)

async def main():
    async with Node("creates") as node:
        await asyncio.gather(node.start_processes(serve, 1), return_exceptions=True)

if __name__ == "__main__":
    asyncio.run(main())
"""


def test_memory_that_a_dead_child_has_created_is_freed_by_a_parent_that_uses_none_itself(tmp_path):
    (tmp_path / "creates.py").write_text(CREATES)
    code, output = run(tmp_path, tmp_path / "creates.py")
    assert code == 0, output
    with pytest.raises(FileNotFoundError):
        SharedMemory(re.search("name: (.*)", output)[1], track=False)
