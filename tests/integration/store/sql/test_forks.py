"""A child that is forked while a SQLite file is open either uses that file safely, or is refused."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

pytestmark = pytest.mark.slow

PRELUDE = """
import fcntl, multiprocessing, os, sqlite3, sys, threading, warnings
from pathlib import Path
from clusterkit import ClusterError, Fence, StaleToken
from clusterkit.sync import Node

warnings.simplefilter("ignore", DeprecationWarning)
folder = Path(sys.argv[1])
url, fork = f"sqlite:///{folder}/shop.db", multiprocessing.get_context("fork")
if sys.argv[2] == "without descriptor locks":
    vars(fcntl).pop("F_OFD_SETLK", None)

class Child:
    'Runs a generator in a forked process, up to its next yield for each call of step.'
    def __init__(self, steps):
        self.pipe, theirs = fork.Pipe()
        def serve():
            running = steps()
            while theirs.recv():
                try:
                    theirs.send(next(running, None))
                except ClusterError as error:
                    theirs.send(f"{type(error).__name__}: {error}")
        self.process = fork.Process(target=serve, daemon=True)
        self.process.start()
        theirs.close()

    def step(self):
        self.pipe.send(True)
        return self.pipe.recv()

def write(node, who):
    for number in range(10):
        node.store("orders").put(f"{who}-{number}", "x" * 2000)

def count():
    with Node("shop", database=url) as node:
        return len(list(node.store("orders").items()))
"""


@pytest.fixture(params=["with descriptor locks", "without descriptor locks"])
def run(request, tmp_path):
    def run(program):
        command = [sys.executable, "-c", PRELUDE + program, tmp_path, request.param]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        for path in tmp_path.glob("*.db"):
            with closing(sqlite3.connect(path)) as db:
                assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return done.stdout.splitlines()

    return run


def test_parent_and_children_keep_their_writes_whichever_closes_first(run):
    program = """
def writer(name):
    with Node(name, database=url) as node:
        yield write(node, f"{name} begins")
        yield write(node, f"{name} is alone")
        os.kill(os.getpid(), 9)

with Node("shop", database=url) as node:
    write(node, "parent")
    early, late = Child(lambda: writer("early")), Child(lambda: writer("late"))
    assert early.step() is None
    write(node, "parent continues")
assert early.step() is None
early.process.kill()
early.process.join()
print(count())  # this removes the log that the other child knew at its fork
with Node("shop", database=url) as node:
    write(node, "parent returns")
    assert late.step() is None
assert late.step() is None
late.process.kill()
late.process.join()
print(count())
"""
    assert run(program) == ["40", "70"]


def test_forks_in_the_middle_of_reads_and_writes_lose_nothing(run):
    program = """
def busy(name):
    while not stop.is_set():
        node.store("counts").increment("blocking")
        node.run(lambda member: member.store("counts").increment("on the loop"))
        node.run(lambda member: member.store("counts").get("blocking"))
        rounds.append(name)

def child():
    with Node("child", database=url) as own:
        yield write(own, os.getpid())

stop, rounds = threading.Event(), []
with Node("shop", database=url) as node:
    threads = [threading.Thread(target=busy, args=[name]) for name in "ab"]
    [thread.start() for thread in threads]
    children = [Child(child) for _ in range(4) if not stop.wait(0.02)]
    stop.set()
    [thread.join() for thread in threads]
    print([node.store("counts").get(key) == len(rounds) for key in ("blocking", "on the loop")])
print([child.step() for child in children], count())
"""
    assert run(program) == ["[True, True]", "[None, None, None, None] 40"]


def test_a_child_is_refused_a_file_to_which_the_program_had_a_connection(run):
    program = """
def child():
    with Node("other", database=f"sqlite:///{folder}/other.db") as node:
        yield write(node, "child")
    yield count()

count()
reader = sqlite3.connect(folder / "shop.db")
reader.execute("SELECT * FROM clusterkit_meta").fetchall()
refused = Child(child)
reader.close()
print(refused.step(), refused.step(), sep="\\n")
accepted = Child(lambda: iter([count()]))
print(accepted.step())
"""
    other, refusal, later = run(program)
    assert (other, later) == ("None", "0")
    assert refusal.startswith("StoreError")
    assert all(word in refusal for word in ("shop.db", "forked", '"spawn"'))


def test_a_fence_works_in_a_child_unless_that_was_forked_inside_it(run):
    program = """
def child():
    own = Fence(folder / "fence.db")
    yield
    with own.admit("report", 9):
        pass
    yield

fence = Fence(folder / "fence.db")
outside = Child(child)
with fence.admit("report", 1):
    inside = Child(child)
print(inside.step())
outside.step()
fence.close()
outside.step()
try:
    with Fence(folder / "fence.db").admit("report", 8):
        pass
except StaleToken:
    print("stale")
"""
    refusal, outcome = run(program)
    assert refusal.startswith("StateError")
    assert "forked" in refusal
    assert outcome == "stale"


def test_a_node_that_closes_right_after_a_fork_removes_its_log(run):
    program = """
with Node("shop", database=url) as node:
    write(node, "parent")
    Child(list)
print((folder / "shop.db-wal").exists())
"""
    assert run(program) == ["False"]


def test_a_process_that_drops_its_locks_by_reading_the_file_never_writes_to_a_removed_log(run, request):
    program = """
import subprocess, time
from clusterkit.services.store.sql import roster
roster._POLL = roster.RENEW = 600  # its reads would take the locks again

def visit(statement="SELECT * FROM clusterkit_meta", end="db.close()"):
    code = f"import os, sqlite3; db = sqlite3.connect('shop.db', isolation_level=None); db.execute({statement!r}); {end}"
    subprocess.run([sys.executable, "-c", code], cwd=folder, check=True)

def copy():
    for name in ("shop.db", "shop.db-shm"):
        (folder / name).read_bytes()

with Node("shop", database=url) as node:
    Child(list)
    node.store("orders").get("key")
    copy()
    write(node, "in time")
    visit()
    write(node, "after a visit")
    copy()
    visit()
    visit("CREATE TABLE visitor (name)", "os._exit(0)")
    try:
        write(node, "too late")
    except ClusterError as error:
        print(error.executed, error)
visit("SELECT * FROM visitor")
"""
    refusals = run(program)
    with closing(sqlite3.connect(request.getfixturevalue("tmp_path") / "shop.db")) as db:
        [(count,)] = db.execute("SELECT count(*) FROM clusterkit_entry WHERE length(value) > 2000")
    assert count == (20 if refusals else 30)
    assert all(refusal.startswith("no this process has lost") for refusal in refusals)


def test_a_plain_fork_uses_the_modules_node_whichever_descriptors_are_free(run):
    program = """
spare = [os.open(os.devnull, os.O_RDONLY) for _ in range(8)]
node = Node("shop", database=url).open()
for free in range(len(spare)):
    if not os.fork():
        for descriptor in spare[:free]:
            os.close(descriptor)
        print(node.store("counters").increment("uses"), flush=True)
        os._exit(0)
    assert os.wait()[1] == 0
"""
    assert run(program) == [str(count) for count in range(1, 9)]


def test_a_daemon_keeps_its_writes_while_its_parents_exit(run):
    program = """
node = Node("shop", database=url)
write(node, "parent")
for generation in ("child", "daemon"):
    gone, alive = os.pipe()
    if os.fork():
        sys.exit()
    os.close(alive)
    write(node, generation)
    os.read(gone, 1)
    write(node, f"{generation} alone")
node.close()
print(count())
"""
    assert run(program) == ["50"]
