"""The SQLite file of a disposable store: its bound, damage, and several processes."""

import gzip
import os
import random
import resource
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit import StoreError
from clusterkit.core.disk import disposable_file
from clusterkit.core.disk.writers import WriterLock
from clusterkit.runtime.loops import finish
from clusterkit.services.store.disposable.sqlite import FileTable
from clusterkit.services.store.disposable.store import DisposableStore

SIZE = 2_000_000
CHILD = """
import sys
from pathlib import Path
from clusterkit.services.store.disposable.sqlite import FileTable
from clusterkit.runtime.loops import finish
table = FileTable(Path(sys.argv[1]), "owner", "pages", int(sys.argv[2]))
for line in sys.stdin:
    print(repr(eval(line)), flush=True)
"""


@pytest.fixture
def open_store(tmp_path):
    (tmp_path / "shop.db").touch()
    tables = []

    def open_store(size=SIZE, owner="owner"):
        tables.append(FileTable(tmp_path / "shop.db", owner, "pages", size))
        return DisposableStore(tables[-1], "pages", size, 1 << 20, 5.0)

    open_store.close = lambda: [table._file.close() for table in tables]
    yield open_store
    open_store.close()


@pytest.fixture
def start(tmp_path, open_store):
    """Returns a function that starts a process with the same table. That evaluates each line that it gets."""
    processes = []

    def start():
        command = [sys.executable, "-c", CHILD, str(tmp_path / "shop.db"), str(SIZE)]
        processes.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.communicate()


def ask(process, expression):
    print(expression, file=process.stdin)
    return process.stdout.readline().strip()


def path_of(folder, suffix=""):
    return folder / f"shop.db-pages.disposable{suffix}"


def used(folder):
    return sum(path.stat().st_size for path in folder.glob("*.disposable*"))


def test_the_files_stay_within_the_size_and_keep_the_latest_entries(open_store, tmp_path):
    store, chance, largest, written = open_store(), random.Random(1), 0, {}
    for _ in range(3_000):
        written[f"k{chance.random()}"] = value = bytes(chance.choice([10, 1_000, 3_000, 20_000]))
        finish(store.put(next(reversed(written)), value, ttl=chance.choice([None, 600])))
        largest = max(largest, used(tmp_path))
    assert largest <= SIZE
    kept = finish(store.get_many(written))
    assert list(kept) == list(written)[-len(kept) :]
    assert sum(map(len, kept.values())) > SIZE / 2
    assert (finish(store.table.clear()), used(tmp_path)) == (len(kept), 0)


def test_expired_entries_are_evicted_first(open_store):
    store = open_store()
    finish(store.put("oldest", 1))
    for number in range(300):
        finish(store.put(f"k{number}", bytes(20_000), ttl=1e-6))
    assert finish(store.get("oldest")) == 1


def test_a_reader_that_never_ends_does_not_let_the_log_grow(open_store, tmp_path, monkeypatch):
    monkeypatch.setattr(disposable_file, "_READER_TIMEOUT", 0.0)
    store = open_store()
    finish(store.put("k", 1))
    with closing(sqlite3.connect(path_of(tmp_path), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM entry").fetchall()
        for number in range(200):
            finish(store.put("k", bytes([number]) * 20_000))
            assert used(tmp_path) <= SIZE
    assert finish(store.get("k")) == bytes([199]) * 20_000


def test_processes_count_exactly_while_they_evict_and_restart_the_log(open_store, start):
    put = "finish(table.put({f'{id(table)}/{n}': bytes(4_000)}, 60))"
    work = f"[{put} or finish(table.add('count', 1, None)) for n in range(400)]"
    processes = [start() for _ in range(3)]
    for process in processes:
        print(work, file=process.stdin)
    counts = [int(count) for process in processes for count in process.stdout.readline().strip("[]\n").split(",")]
    assert sorted(counts) == list(range(1, 1_201))


@pytest.mark.parametrize("suffixes", [[""], ["-wal"], ["-shm"], ["-wal", "-shm"], ["", "-wal", "-shm", "-lock"]])
def test_running_and_new_processes_agree_on_a_new_file(open_store, start, tmp_path, suffixes):
    other = start()
    assert ask(other, "finish(table.add('count', 5, None))") == "5"
    for suffix in suffixes:
        path_of(tmp_path, suffix).unlink()
    store = open_store()
    assert finish(store.increment("count")) == 1
    assert ask(other, "finish(table.add('count', 1, None))") == "2"
    path_of(tmp_path).unlink()
    assert ask(other, "finish(table.add('count', 10, None))") == "10"
    assert finish(store.increment("count")) == 11


def overwrite(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


DAMAGES = {
    "header": lambda path: overwrite(path, 0, b"x" * 100),
    "pages": lambda path: overwrite(path, 4_096, b"x" * 50_000),
    "value": lambda path: overwrite(path, path.read_bytes().index(b"v" * 100), b"w"),
    "cut": lambda path: os.truncate(path, 6_000),
    "empty": lambda path: os.truncate(path, 0),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_file_becomes_empty(open_store, start, tmp_path, damage, caplog):
    finish(open_store().put_many({"k": b"v" * 30_000, "count": 7}))
    open_store.close()
    other = start()
    assert ask(other, "finish(table.read(['count']))") == "{'count': 7}"
    DAMAGES[damage](path_of(tmp_path))
    store = open_store()
    assert (finish(store.get("k")), finish(store.increment("count"))) == (None, 1)
    assert ask(other, "finish(table.read(['count']))") == "{'count': 1}"
    assert "starts empty" in caplog.text


def test_the_data_survives_its_processes_but_not_its_owner_or_a_lower_limit(open_store, start):
    other = start()
    ask(other, "finish(table.put({str(n): b'b' * 10_000 for n in range(15)}, None))")
    other.kill()
    other.wait()
    assert finish(open_store(2 * SIZE).get("1")) == b"b" * 9_999
    assert finish(open_store(100_000).get("1")) is None
    finish(open_store().put("k", 1))
    open_store.close()
    assert finish(open_store(owner="after a restart").get("k")) is None


def test_writes_continue_when_the_file_cannot_grow(start):
    process = start()
    limit = "__import__('resource').setrlimit({}, ({}, -1))".format
    ask(process, limit(resource.RLIMIT_FSIZE, 500_000))
    fill = "any(finish(table.put({str(n): bytes(9_000)}, None)) for n in range(150))"
    assert ask(process, fill) == "False"
    assert ask(process, "list(finish(table.read(['0', '149'])))") == "['149']"
    ask(process, limit(resource.RLIMIT_FSIZE, -1))
    assert ask(process, fill) == "False"
    assert ask(process, "len(finish(table.read(['0', '149'])))") == "2"


def test_a_locked_file_is_reported_and_kept(open_store, tmp_path, monkeypatch):
    store = open_store()
    finish(store.put("k", 1))
    monkeypatch.setattr(disposable_file, "WRITE_TIMEOUT", 0.05)
    with closing(sqlite3.connect(path_of(tmp_path), isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        with pytest.raises(StoreError) as failure:
            finish(store.put("k", 2))
    assert (failure.value.reason, failure.value.executed, finish(store.get("k"))) == ("in use", "no", 1)


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
async def test_a_cache_does_not_wait_for_the_writers_of_the_database(make_cache, tmp_path):
    cache = make_cache()
    cache.get("opens_the_node")
    path = tmp_path / "shop.db"
    with closing(WriterLock(path)) as lock, lock.held(), closing(sqlite3.connect(path, timeout=60)) as db:
        db.execute("BEGIN IMMEDIATE")
        assert (cache.add("k", 1), cache.incr("k"), cache.delete("k"), cache.delete("k")) == (True, 2, True, False)


FORKS = """
import os, sys
from clusterkit.contrib.django import Cache
cache = Cache(sys.argv[1], {"OPTIONS": {"database": sys.argv[2], "disposable": True, "role": "member"}})
cache.set("count", 0)
if (child := os.fork()) == 0:
    [cache.incr("count") for _ in range(50)]
    sys.exit()
[cache.incr("count") for _ in range(50)]
print(os.waitpid(child, 0)[1], cache.incr("count"))
"""


async def test_a_forked_child_shares_the_file(group, database):
    done = subprocess.run([sys.executable, "-c", FORKS, group, database], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["0", "101"]


@pytest.mark.stored
def test_the_sample_of_format_1_is_readable(open_store, tmp_path):
    """Never regenerate the sample."""
    packed = Path(__file__).with_name("samples") / "disposable_1.sqlite.gz"
    path_of(tmp_path).write_bytes(gzip.decompress(packed.read_bytes()))
    store, values = open_store(), {"count": 7, "pickle": b"\x80\x05K\x01.", "window": [1.5, 2, 3], "ü": 2**63}
    assert finish(store.get_many([*values, "expired"])) == values
    assert finish(store.item("window")).ttl > 1e9
    assert finish(store.increment("count")) == 8
