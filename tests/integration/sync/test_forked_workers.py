"""Which forked processes run the jobs that a module has declared, and which ones warn."""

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


def test_a_pool_warns_if_it_runs_jobs():
    printed, log = run("in_pool(works); node.open(); in_pool(asks)")
    assert (printed, log.count("runs its jobs"), "sync.connect('shop')" in log) == (["True", "True"], 2, True)


def test_a_pool_warns_if_it_keeps_replicas(monkeypatch):
    monkeypatch.delenv("CLUSTERKIT_DATABASE")
    assert "share of its data" in run("node.open(); in_pool(works)")[1]


def test_other_children_run_the_jobs_and_warn_if_they_only_inherit_them_from_a_worker():
    printed, log = run("""
in_child(works)
node.open()
in_child(lambda: node.jobs.work(own_pid) or works())
os.write(2, b"now")
in_child(works)
""")
    assert (printed, [part.count("forked from a worker") for part in log.split("now", 1)]) == (["True"] * 3, [0, 1])


@pytest.mark.parametrize("use", ["works()", ""], ids=["at import", "in the hook"])
async def test_the_workers_of_gunicorn_run_the_jobs_and_a_master_that_does_warns(tmp_path, use):
    (tmp_path / "shop.py").write_text(f"""{MODULE}
def app(_, respond):
    respond("200 OK", [])
    return [str(works()).encode()]
{use}
""")
    (tmp_path / "conf.py").write_text("def post_worker_init(worker):\n    import shop\n    shop.works()\n")
    options = "--preload", "--timeout", "120", "--bind", "127.0.0.1:0", "--chdir", str(tmp_path)
    async with serve("gunicorn", *options, "-c", str(tmp_path / "conf.py"), "shop:app") as server:
        assert await get(server, "/") == "True"
        _, log = await server.stop()
    assert (log.count("master process runs jobs"), "forked from a worker" in log) == (use == "works()", False), log
