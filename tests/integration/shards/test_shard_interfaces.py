"""Shards through the blocking API, in child processes, in backups, and from the example's command line."""

import asyncio
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from clusterkit import UnsupportedPayload, sync
from examples.inverted_index.index import Index, main
from tests.integration.shards.ledger_app import Clerk, Ledger, set_up_caller, set_up_holder
from tests.integration.shards.servers import KEYS
from tests.integration.support.store_members import ROOT, TIMEOUT
from tests.support.nodes import COOKIE, QUICK, eventually


@pytest.mark.quick
@pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])
def test_threads_call_a_table_through_the_blocking_api(is_client):
    with sync.Node("shop", config=QUICK) as node, sync.connect("shop", config=QUICK) as client:
        ledger = node.shards(Ledger, "ledger")
        if is_client:
            ledger = client.shards(Ledger, "ledger")
        with ThreadPoolExecutor(8) as threads:
            lengths = threads.map(lambda number: ledger.call(Ledger.append, "ключ", str(number)), range(40))
            assert sorted(lengths) == list(range(1, 41))

        assert set(ledger.with_(timeout=60).call_all(Ledger.append_to_all, entry="all")) == {None}
        assert ledger.proxy.entries("ключ")[40:] == ["all"]
        assert ledger.holders("ключ") == [node.id.name]
        with pytest.raises(UnsupportedPayload):
            ledger.call(Ledger.append, "ключ", 7)
        assert len(node.store("ledger").get("ключ")) == 41


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "sqlite"])
@pytest.mark.parametrize("set_up", [set_up_caller, set_up_holder])
async def test_children_call_the_table_and_harm_no_row_when_they_compute_or_die(make_storage, kind, set_up, tmp_path):
    [node] = await make_storage(kind).start()
    ledger = node.shards(Ledger, "ledger")
    children = await node.start_processes(set_up, 2)
    clerks = [node.ref(Clerk, "clerk", on=child) for child in children.nodes]
    pids = [await clerks[0].call(Clerk.append, key, "child") for key in KEYS]

    async def append_everywhere(entry):
        await asyncio.gather(*(ledger.proxy.append(key, entry) for key in KEYS))
        await ledger.call_all(Ledger.append_to_all, entry)
        assert {await ledger.proxy.pid(key) for key in KEYS} == {os.getpid()}

    computing = asyncio.create_task(clerks[0].call(Clerk.compute, str(tmp_path / "began")))
    try:
        await eventually((tmp_path / "began").exists)
        await append_everywhere("computes")
    finally:
        psutil.Process(pids[0]).kill()
        await asyncio.gather(computing, return_exceptions=True)
    await append_everywhere("killed")

    for key in KEYS:
        await clerks[1].call(Clerk.append, key, "sibling")
        assert await ledger.proxy.entries(key) == ["child", "computes", "computes", "killed", "killed", "sibling"]


@pytest.mark.slow
async def test_children_own_the_rows_if_their_parent_does_not_and_a_killed_one_loses_none(make_storage):
    [node] = await make_storage("memory").start()
    ledger = node.shards(Ledger, "ledger", hold=False)
    children = await node.start_processes(set_up_holder, 2)
    await asyncio.gather(*(ledger.proxy.append(key, "before") for key in KEYS))
    pids = {await ledger.proxy.pid(key) for key in KEYS}
    assert os.getpid() not in pids

    former = set(children.nodes)
    for pid in pids:
        psutil.Process(pid).kill()
    await eventually(lambda: len(set(children.nodes) - former) == len(pids))
    await ledger.call_all(Ledger.append_to_all, "after")
    assert [await ledger.proxy.entries(key) for key in KEYS] == [["before", "after"]] * len(KEYS)


async def test_a_backup_has_the_siblings_of_a_row_as_its_class_merges_them(start_node, tmp_path):
    a, b = await start_node("a"), await start_node("b")
    for node in (a, b):
        await node.shards(Index, "index").proxy.add("ring", node.id.name)
    await b.ring.meet(a.id)
    async with asyncio.timeout(TIMEOUT):
        while not (await a.store("index").item("ring")).siblings:
            await asyncio.sleep(0.01)
    await a.store.export(tmp_path / "backup")

    new = await start_node("new", ring="new")
    assert not (await new.store.import_(tmp_path / "backup")).warnings
    assert await new.shards(Index, "index").proxy.pages("ring") == {"a", "b"}


def run_index(folder, *words):
    """Run the example where the default encoding is ASCII."""
    variables = {"PYTHONPATH": str(ROOT), "CLUSTERKIT_COOKIE": COOKIE, "PYTHONIOENCODING": "utf-8"}
    variables |= {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-m", "examples.inverted_index.index", *words]
    options = {"cwd": folder, "env": variables, "capture_output": True, "encoding": "utf-8", "timeout": TIMEOUT}
    return subprocess.run(command, check=False, **options)


@pytest.mark.slow
async def test_the_commands_of_the_examples_page_print_what_it_shows(make_servers, tmp_path):
    servers = await make_servers(Index.__module__, "memory")
    await servers.start("abc")
    page = (ROOT / "examples/inverted_index/README.md").read_text(encoding="utf-8")
    for text, name in re.findall(r'^\$ echo "(.*)" > (\S+)$', page, re.MULTILINE):
        (tmp_path / name).write_text(text, encoding="utf-8")
    steps = re.findall(r"^\$ python -m \S+ 127.0.0.1:700(\d) (.*)\n(\[.*\n)?", page, re.MULTILINE)
    assert len(steps) == 5
    for digit, words, shown in steps:
        done = run_index(tmp_path, servers.address("abc"[int(digit) - 1]), *words.split())
        assert (done.returncode, done.stdout, done.stderr) == (0, shown, "")

    (tmp_path / "latin.txt").write_bytes("café".encode("latin-1"))
    for name in ("latin.txt", "missing.txt"):
        done = run_index(tmp_path, servers.address("a"), "add", name)
        assert done.returncode == 1
        assert re.fullmatch(f"error: .*{name}.*\n", done.stderr)


@pytest.mark.parametrize("words", ["", "--help", "serve", "127.0.0.1:1 search", "127.0.0.1:1 forget a b"])
def test_the_example_answers_wrong_arguments_with_its_usage(words):
    with pytest.raises(SystemExit, match="Usage"):
        main(words.split())
