"""Which forked processes run the jobs that a module has declared, and which ones hold data."""

import asyncio
import subprocess
import sys

import pytest

from tests.integration.support.web_servers import TIMEOUT, get, isolate_group, serve

pytestmark = pytest.mark.slow

MODULE = """
import multiprocessing, os, signal, threading, warnings
from concurrent.futures import ProcessPoolExecutor
from clusterkit import job, sync

warnings.simplefilter("ignore", DeprecationWarning)
fork, node = multiprocessing.get_context("fork"), sync.Node("shop")

@job
def own_pid() -> int:
    return os.getpid()

node.jobs.work(own_pid)

async def has_jobs(member):
    return bool(member.jobs.declared.slots)

def works():
    return node.run(has_jobs)

def asks():
    node.open().jobs.work(own_pid)
    return works()

def waits():
    def stop():
        while not works() or signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            threading.Event().wait(0.02)
        os.kill(os.getpid(), signal.SIGTERM)

    node.open()
    threading.Thread(target=stop).start()
    return node.run_until_signal()

def connects():
    return sync.connect("shop").store("counters").increment("uses")

def in_pool(function):
    with fork.Pool(1) as pool:
        print(pool.apply(function), flush=True)

def in_child(function):
    if not os.fork():
        print(function(), flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    monkeypatch.setenv("CLUSTERKIT_DATABASE", f"sqlite:///{tmp_path}/shop.db")


def run(program):
    command = [sys.executable, "-c", MODULE + program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    return done.stdout.split(), done.stderr


def test_a_pool_leaves_the_jobs_to_the_worker_that_forked_it_unless_it_asks_for_them():
    printed, log = run("""
node.open()
in_pool(works)
with ProcessPoolExecutor(1, fork) as pool:
    print(pool.submit(works).result(), flush=True)
    print(pool.submit(waits).result(), flush=True)
in_pool(connects)
print(node.jobs.enqueue(own_pid).result(60) == os.getpid())
""")
    assert (printed, "pool" in log) == (["False", "False", "SIGTERM", "1", "True"], False)


def test_a_pool_runs_the_jobs_if_its_function_asks_for_them():
    assert run("node.open(); in_pool(asks)") == (["True"], "")


def test_a_pool_runs_the_jobs_with_a_warning_if_its_parent_does_not():
    printed, log = run("in_pool(works)")
    assert (printed, "a process of a pool runs jobs" in log) == (["True"], True)


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_pool_that_imports_the_jobs_with_its_task_leaves_them_to_its_parent(tmp_path, method):
    (tmp_path / "shop.py").write_text(MODULE)
    program = f"import shop; shop.node.open(); shop.fork = shop.multiprocessing.get_context({method!r})"
    command = [sys.executable, "-c", f"{program}; shop.in_pool(shop.works)"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.stdout.split() == ["False"], done.stderr


def test_the_cache_in_a_pool_works_while_no_member_runs(monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_DATABASE", "memory")
    printed, _ = run("""
from django.conf import settings
settings.configure()
from clusterkit.contrib.django import Cache
def hits():
    return Cache("scraper", {}).get_or_set("host", 1)
in_pool(hits)
""")
    assert printed == ["1"]


POOL = """
import multiprocessing, sys
from clusterkit import GenServer, NodeDown, UsageError, call, job, sync

class Cart(GenServer):
    @call
    async def size(self) -> int:
        return 0

@job
def report() -> None: ...

node = sync.Node("shop", database="memory")
node.jobs.work(report)
carts = node.actors(Cart, idle_timeout=60)

def write(number):
    try:
        node.store("squares").put(str(number), number * number + carts["ada"].size())
        return node.id
    except NodeDown as error:
        return "node.open()" in error.__notes__[0]
    except UsageError:
        return node.ready and len(node.members())

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    with context.Pool(1) as pool:
        print(pool.apply(write, [0]))
    node.open()
    with context.Pool(3) as pool:
        print(*set(pool.map(write, range(12), 1)))
    print(sum(value for _, value in node.store("squares").items()))
"""


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_pool_is_a_client_if_the_data_is_in_memory(tmp_path, monkeypatch, method):
    monkeypatch.delenv("CLUSTERKIT_DATABASE")
    (tmp_path / "squares.py").write_text(POOL)
    command = [sys.executable, str(tmp_path / "squares.py"), method]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.stdout.split() == ["True", "1", "506"], done.stderr


def test_what_only_a_member_can_do_names_the_remedy_in_a_pool(tmp_path, monkeypatch):
    monkeypatch.delenv("CLUSTERKIT_DATABASE")
    (tmp_path / "scores.py").write_text("""
import multiprocessing
from clusterkit import CacheGroup, ConfigError, sync

node = sync.Node("shop")

def read():
    try:
        node.run(lambda member: CacheGroup(member, "scores", len).get("ada"))
    except ConfigError as error:
        return error.__notes__

if __name__ == "__main__":
    with node, multiprocessing.Pool(1) as pool:
        print(pool.apply(read))
""")
    command = [sys.executable, str(tmp_path / "scores.py")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert "database=" in done.stdout, done.stderr


def test_the_processes_of_djangos_parallel_tests_are_members_that_run_jobs(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_DATABASE", "memory")
    cases = [f"class {name}(SimpleTestCase):\n    def test_it(self): assert works()\n" for name in "AB"]
    (tmp_path / "test_shop.py").write_text("\n".join([MODULE, "from django.test import SimpleTestCase", *cases]))
    (tmp_path / "settings.py").write_text("")
    command = [sys.executable, "-m", "django", "test", "--settings", "settings", "--parallel", "2"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, "Ran 2 tests" in done.stderr) == (0, True), done.stderr


def test_other_children_run_the_jobs_and_warn_if_they_only_inherit_them_from_a_worker():
    printed, log = run("""
in_child(works)
node.open()
in_child(lambda: node.jobs.work(own_pid) or works())
os.write(2, b"now")
in_child(works)
""")
    assert (printed, [part.count("forked from a worker") for part in log.split("now", 1)]) == (["True"] * 3, [0, 1])


GUNICORN = """
def app(environ, respond):
    respond("200 OK", [])
    if environ["PATH_INFO"] == "/open":
        node.open()
    if environ["PATH_INFO"] == "/pool":
        with fork.Pool(1) as pool:
            return [str(pool.apply(works)).encode()]
    with sync.connect("shop") as shop:
        pids = {handle.result(60) for handle in shop.jobs.enqueue_many(own_pid, [()] * 50)}
    if environ["PATH_INFO"] == "/close":
        node.close()
    return [b"master" if os.getppid() in pids else b"worker"]

node.open()
"""


async def test_the_master_of_gunicorn_runs_jobs_only_while_no_worker_does(tmp_path):
    async def wait_for(path, runner):
        async with asyncio.timeout(TIMEOUT):
            while await get(server, path) != runner:
                await asyncio.sleep(0.1)

    (tmp_path / "shop.py").write_text(MODULE + GUNICORN)
    options = "--preload", "--timeout", "120", "--bind", "127.0.0.1:0", "--chdir", str(tmp_path)
    async with serve("gunicorn", *options, "shop:app") as server:
        assert await get(server, "/") == "master"
        await wait_for("/open", "worker")
        assert await get(server, "/pool") == "False"
        await get(server, "/close")
        assert await get(server, "/") == "master"
        _, log = await server.stop()
    assert ("Traceback" in log, "forked from a worker" in log) == (False, False), log
