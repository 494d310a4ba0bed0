"""Jobs with ``process=True``: what works in a child, and that no process outlives its attempt or its worker."""

import asyncio
import faulthandler
import logging
import multiprocessing
import os
import resource
import signal
import socket
import subprocess
import sys
import time
import traceback
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from clusterkit import ConfigError, JobFailed, Node, current_job, hooks, job
from clusterkit.base.system.forks import open_descriptors
from clusterkit.core.processes.nursery import Nursery
from tests.certificates import Authority
from tests.conftest import COOKIE, QUICK, eventually

WAIT = 60.0


@pytest.fixture
async def node(start_node):
    return await start_node("worker")


async def run(node, function, *args):
    return await (await node.jobs.enqueue(function, *args)).result(WAIT)


def is_running(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


async def pids_in(path):
    await eventually(lambda: path.exists() and path.read_text().endswith("\n"), WAIT)
    return [int(word) for word in path.read_text().split()]


def start_family(path):
    """Start a command, one in a session of its own, and an orphaned daemon. Write down all pids."""
    plain = subprocess.Popen(["sleep", "300"])
    is_apart = Path("/proc/self").exists()  # elsewhere only the process group is killed
    apart = subprocess.Popen(["sleep", "300"], start_new_session=is_apart)
    daemon = subprocess.check_output("sleep 300 >/dev/null & echo $!", shell=True, start_new_session=is_apart)
    Path(path).write_text(f"{os.getpid()} {plain.pid} {apart.pid} {int(daemon)}\n")
    return plain, apart


@job(process=True)
def own_pid() -> int:
    return os.getpid()


@dataclass
class Size:
    width: int
    height: int


async def test_a_child_is_reused_and_is_not_a_member(node):
    @job(process=True)
    def turn(size: Size) -> tuple[Size, str, int, int]:
        return Size(size.height, size.width), current_job().id, current_job().attempt, os.getpid()

    node.jobs.work(turn, own_pid)
    pid = await run(node, own_pid)
    assert pid != os.getpid()
    assert await (await node.jobs.enqueue(turn, Size(1, 2), id="t")).result(WAIT) == (Size(2, 1), "t", 1, pid)
    assert len(node.ring) == 1
    await node.aclose()
    assert not is_running(pid)


@pytest.mark.parametrize("process", [True, False])
async def test_a_job_finds_the_owner_of_a_key(node, process):
    @job(process=process)
    def owner(key: str) -> str:
        return current_job().sync.ring.find(key).name

    node.jobs.work(owner)
    assert await run(node, owner, "ada") == "worker"


async def test_children_are_recycled_by_count_and_by_memory(node):
    kept = []

    @job(process=True, recycle_after=2)
    def counted() -> int:
        return os.getpid()

    @job(process=True, recycle_above=psutil.Process().memory_info().rss + 100_000_000)
    def leak(size: int) -> int:
        kept.append(b"x" * size)
        return os.getpid()

    node.jobs.work(counted, leak)
    a, b, c, d = [await run(node, counted) for _ in range(4)]
    assert a == b != c == d
    e, f, g = [await run(node, leak, size) for size in (1, 200_000_000, 1)]
    assert e == f != g
    await eventually(lambda: not any(map(is_running, (a, c, e))), WAIT)


@pytest.mark.parametrize("how", ["cancel", "crash", "close"])
async def test_the_processes_of_a_job_end_with_it(node, tmp_path, how):
    @job(process=True, retries=0)
    def hang(path: str) -> None:
        _commands = start_family(path)
        time.sleep(300)

    node.jobs.work(hang, own_pid)
    handle = await node.jobs.enqueue(hang, str(tmp_path / "pids"))
    pids = await pids_in(tmp_path / "pids")
    other = await run(node, own_pid)
    assert all(map(is_running, pids))
    if how == "close":
        await node.aclose(drain=False)
        assert not any(map(is_running, [*pids, other]))
        return
    if how == "cancel":
        await handle.cancel()
        await eventually(lambda: not any(map(is_running, pids)), WAIT)
    else:
        os.kill(pids[0], signal.SIGKILL)
        with pytest.raises(JobFailed, match="ProcessDied.*signal 9.*memory"):
            await handle.result(WAIT)
        assert not any(map(is_running, pids))
    assert await run(node, own_pid) == other


async def test_a_timeout_kills_the_child_and_frees_its_slot(node):
    @job(process=True, retries=0, timeout=0.2)
    def spin() -> None:
        while True:
            pass

    node.jobs.work(spin, own_pid, concurrency=1)
    with pytest.raises(JobFailed, match="TimeoutError"):
        await run(node, spin)
    assert await run(node, own_pid)


async def test_a_crash_costs_one_attempt(node):
    @job(process=True, backoff=0, retry_on=KeyError)
    def crash() -> int:
        return current_job().attempt if current_job().attempt > 1 else os._exit(3)

    node.jobs.work(crash)
    assert await run(node, crash) == 2


async def test_the_pool_survives_the_death_of_its_nursery(node):
    node.jobs.work(own_pid)
    first = await run(node, own_pid)
    psutil.Process(first).parent().kill()
    await eventually(lambda: not is_running(first), WAIT)
    assert await run(node, own_pid) != first


@job(process=True, retries=0)
def die_forked(number: int) -> None:
    faulthandler.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.kill(os.getpid(), number)


@job(process="spawn", retries=0)
def die_spawned(number: int) -> None:
    die_forked(number)


@pytest.mark.parametrize(
    ("function", "system", "number", "has_advice"),
    [
        (die_forked, "linux", signal.SIGABRT, True),
        (die_forked, "linux", signal.SIGSEGV, True),
        (die_forked, "linux", signal.SIGKILL, False),
        (die_forked, "darwin", signal.SIGKILL, True),
        (die_spawned, "darwin", signal.SIGABRT, False),
    ],
)
async def test_a_crash_after_a_fork_names_the_remedy(node, monkeypatch, function, system, number, has_advice):
    monkeypatch.setattr("clusterkit.jobs.forked.processes.sys", SimpleNamespace(platform=system))
    node.jobs.work(function)
    with pytest.raises(JobFailed, match=f"ProcessDied.*signal {int(number)}") as caught:
        await run(node, function, int(number))
    assert ('process="spawn"' in str(caught.value)) == has_advice


async def test_a_burst_takes_few_more_descriptors_than_its_children_keep(node, monkeypatch):
    burst, counts = 40, []

    def start(self, plain=Nursery.start):
        child = plain(self)
        counts.append(len(open_descriptors()))
        return child

    @job(process=True, retries=0)
    def stay() -> None:
        time.sleep(300)

    monkeypatch.setattr(Nursery, "start", start)
    handles = [await node.jobs.enqueue(stay) for _ in range(burst)]
    node.jobs.work(stay, concurrency=burst)
    await eventually(lambda: len(counts) == burst, WAIT)
    assert max(counts) - counts[0] < 3 * burst  # two for each child; five if all wait for the nursery together
    await asyncio.gather(*(handle.cancel() for handle in handles))


class DeclinedError(Exception):
    def __init__(self, card, *, code):
        super().__init__(f"{card} was declined")
        self.code = code


async def test_logs_and_tracebacks_reach_the_worker(node, caplog):
    def ask_bank():
        return {}["bank"]

    @job(process=True, retries=0)
    def charge() -> None:
        logging.getLogger("shop").warning("charging %s", "visa", extra={"order": 7})
        try:
            ask_bank()
        except KeyError as error:
            raise DeclinedError("visa", code=51) from error

    node.jobs.work(charge)
    handle = await node.jobs.enqueue(charge)
    with pytest.raises(JobFailed, match="visa was declined"):
        await handle.result(WAIT)
    assert "in ask_bank" in (await handle.info()).traceback
    await eventually(lambda: any(record.levelno == logging.ERROR for record in caplog.records), WAIT)
    own, failure = (record for record in caplog.records if record.name in ("shop", "clusterkit.jobs"))
    assert (own.getMessage(), own.order) == ("charging visa", 7)
    error = failure.exc_info[1]
    assert (type(error), error.code, failure.job, failure.job_id) == (DeclinedError, 51, "charge", handle.id)
    assert traceback.extract_tb(error.__traceback__)[-1].line.startswith("raise DeclinedError")
    assert [frame.name for frame in traceback.extract_tb(error.__cause__.__traceback__)] == ["charge", "ask_bank"]


async def test_the_latest_progress_is_stored_while_the_job_runs(node):
    @job(process=True)
    def count() -> None:
        for done in range(1, 1_001):
            current_job().progress(done, 1_000)
        time.sleep(300)

    node.jobs.work(count)
    handle = await node.jobs.enqueue(count)
    async with asyncio.timeout(WAIT):
        while (progress := (await handle.info()).progress) is None or progress.done < 1_000:
            await asyncio.sleep(0.02)
    await handle.cancel()


async def test_an_async_function_runs_in_a_child_with_a_client(node):
    @job(process=True)
    async def note() -> int:
        await current_job().node.store("notes").put("pid", os.getpid())
        return os.getpid()

    node.jobs.work(note)
    assert await run(node, note) == await node.store("notes").get("pid") != os.getpid()


async def test_a_child_reaches_a_worker_with_tls_and_a_new_cookie():
    @job(process=True, retries=0)
    def count() -> int:
        return current_job().sync.store("counts").increment("runs")

    tls = Authority().tls("worker")
    async with Node("worker@127.0.0.1:0", cookie=COOKIE, tls=tls, config=QUICK) as node:
        await node.ring.join("secure")
        node.jobs.work(count, own_pid)
        await run(node, own_pid)
        node.set_cookies("another cookie of enough length")
        assert await run(node, count) == 1


async def test_a_job_can_use_an_event_loop_and_a_pool_of_its_own(node):
    @job(process=True, retries=0)
    def nested() -> list[int]:
        with multiprocessing.get_context("fork").Pool(1) as pool:
            return [asyncio.run(asyncio.sleep(0, 1)), pool.apply(abs, [-2])]

    node.jobs.work(nested)
    assert await run(node, nested) == [1, 2]


async def test_a_child_cannot_write_into_a_connection_of_the_worker(node, request):
    ours, theirs = socket.socketpair()
    socket.setdefaulttimeout(WAIT)
    request.addfinalizer(lambda: socket.setdefaulttimeout(None))

    @job(process=True, retries=0)
    def meddle() -> None:
        ours.send(b"from the child")

    with ours, theirs:
        node.jobs.work(meddle)
        with pytest.raises(JobFailed):
            await run(node, meddle)
        assert os.get_blocking(ours.fileno())
        ours.send(b"from the worker")
        assert theirs.recv(100) == b"from the worker"


async def test_jobs_and_hooks_that_are_added_later_reach_the_children(node):
    tenant = ContextVar("tenant", default=0)

    @contextmanager
    def enter(_work):
        tenant.set(tenant.get() + os.getpid())
        yield

    @job(process=True)
    def read() -> bool:
        return tenant.get() == os.getpid()

    node.jobs.work(own_pid)
    await run(node, own_pid)
    node.jobs.work(read)
    assert not await run(node, read)
    hooks.around(enter, kinds=["job"])
    try:
        assert [await run(node, read), await run(node, read)] == [True, True]
    finally:
        hooks.remove(enter)


@pytest.mark.parametrize(
    "options",
    [
        {"process": 4},
        {"recycle_after": 5},
        {"process": True, "recycle_after": 0},
        {"process": True, "recycle_above": 500},
    ],
)
def test_invalid_options_are_refused(options):
    with pytest.raises(ConfigError, match=list(options)[-1]):
        job(**options)


# It has no main guard, and its job uses the node of its module.
SCRIPT = """
import ctypes, sys, time
from pathlib import Path
import clusterkit.sync
from clusterkit import current_job, job
from tests.integration.jobs.test_process_jobs import start_family

folder, how = Path(sys.argv[1]), sys.argv[2]
node = clusterkit.sync.Node("script", database=f"sqlite:///{folder}/jobs.db")

@job(process=True)
def render() -> None:
    commands = start_family(folder / "pids")
    if how == "stuck":
        ctypes.PyDLL(None).sleep(300)
    while not (folder / "go").exists():
        time.sleep(0.01)
    current_job().sync.store("notes").put("attempt", current_job().attempt)
    print("attempt", node.store("notes").get("attempt"), "members", len(node.run(lambda client: client.members())))

def announce_and_drain(drain=node._shared.drain):
    (folder / "draining").touch()
    drain()

node._shared.drain = announce_and_drain
print("started")
with node:
    node.jobs.work(render)
    node.jobs.enqueue(render)
    node.run_until_signal()
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
async def test_children_drain_and_end_with_their_worker(tmp_path, number):
    (tmp_path / "worker.py").write_text(SCRIPT)
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, tmp_path / "worker.py", tmp_path, "stuck" if number == signal.SIGKILL else "drain"),
        env=os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path), "PYTHONPATH": str(Path(__file__).parents[3])},
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    try:
        pids = await pids_in(tmp_path / "pids")
        pids.append(psutil.Process(pids[0]).ppid())
        os.killpg(worker.pid, number)
        if number != signal.SIGKILL:
            for pid in (pids[0], pids[-1]):  # systemd signals every process of a service
                os.kill(pid, number)
            await eventually((tmp_path / "draining").exists, WAIT)
            (tmp_path / "go").touch()
        output, _ = await asyncio.wait_for(worker.communicate(), WAIT)
    finally:
        with suppress(ProcessLookupError):
            worker.kill()
    assert output == (b"started\n" if number == signal.SIGKILL else b"started\nattempt 1 members 1\n")
    await eventually(lambda: not any(map(is_running, pids)), WAIT)
