"""`Node.start_processes` refuses what cannot work, and a first start that fails leaves nothing behind."""

import asyncio
import multiprocessing
import sys
from functools import partial
from importlib import import_module
from math import inf, nan
from types import ModuleType

import pytest

from clusterkit import TLS, ConfigError, NameConflict, Node, ProcessDied, State, UsageError
from tests.certificates import Authority
from tests.integration.node.children.child_app import do_nothing, fail, fail_once, serve
from tests.integration.node.children.family import WAIT, failures, names, run, started_processes
from tests.support.nodes import COOKIE, QUICK, eventually


def assert_nothing_is_left(node):
    assert not started_processes()
    assert names(node) == {node.id.name}


# -- refusals


@pytest.mark.parametrize(
    "wrong",
    [
        *({"count": count} for count in (0, -1, 1.0, True, "2", None)),
        *({name: value} for name in ("start_timeout", "stall_timeout") for value in (0, -1, inf, nan, None)),
    ],
    ids=str,
)
async def test_a_bad_number_is_refused_by_its_name(start_node, wrong):
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        await (await start_node("a")).start_processes(serve, **{"count": 1} | wrong)


async def test_swapped_arguments_are_refused(node):
    with pytest.raises(ConfigError, match="setup"):
        await node.start_processes(2, serve)


async def test_a_setup_that_another_process_cannot_import_is_refused(node, monkeypatch):
    def nested(_): ...

    notebook = ModuleType("__main__")
    exec("def in_cell(node): ...", vars(notebook))
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    for setup in (lambda _: None, nested, notebook.in_cell, partial(fail, how=(letter for letter in "abc"))):
        with pytest.raises(ConfigError, match="top level"):
            await node.start_processes(setup, 1)


@pytest.mark.parametrize("kind", ["Queue", "Lock", "Pipe"])
async def test_an_argument_that_only_multiprocessing_can_pass_is_refused(node, kind):
    with pytest.raises(ConfigError, match="Manager"):
        await node.start_processes(partial(fail, how=getattr(multiprocessing, kind)()), 1)


async def test_a_frozen_program_is_refused(node, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(ConfigError, match="frozen"):
        await node.start_processes(serve, 1)
    assert_nothing_is_left(node)


async def test_a_node_that_is_not_open_or_in_no_ring_is_refused(start_node):
    with pytest.raises(UsageError, match="not started"):
        await Node("shop").start_processes(serve, 1)

    node = await start_node("a", ring=None)
    with pytest.raises(UsageError, match="no ring"):
        await node.start_processes(serve, 1)

    await node.ring.join("test")
    await node.aclose()
    with pytest.raises(UsageError, match="clos"):
        await node.start_processes(serve, 1)


async def test_a_closing_node_is_refused(node):
    with node.delay_close():
        closing = asyncio.create_task(node.aclose())
        await node.wait_closing()
        with pytest.raises(UsageError, match="closing"):
            await node.start_processes(serve, 1)
    await closing


@pytest.mark.simulation
async def test_a_simulated_node_is_refused(start_node):
    with pytest.raises(ConfigError, match="real network"):
        await (await start_node("a")).start_processes(serve, 1)


async def test_tls_that_a_child_could_not_use_is_refused(tmp_path):
    files = Authority().files(tmp_path, "a")
    from_files = TLS.from_files(files.certificate, files.key, files.authority)
    for tls, remedy in ((Authority().tls("a"), "TLS.from_files"), (from_files, "verify_names=False")):
        async with Node("a@127.0.0.1:0", cookie=COOKIE, tls=tls, config=QUICK) as node:
            await node.ring.join("test")
            with pytest.raises(ConfigError, match=remedy):
                await node.start_processes(serve, 1)


# -- failures in the child


@pytest.mark.parametrize(
    ("how", "kind", "text"),
    [
        ("error", LookupError, "no weights"),
        ("exit", ProcessDied, r"SystemExit\(3\)"),
        ("crash", ProcessDied, "code 4"),
        ("nested", UsageError, "in its parent"),
    ],
)
@pytest.mark.slow
async def test_a_setup_that_fails_raises_in_the_parent(node, caplog, how, kind, text):
    with pytest.raises(kind, match=text) as caught:
        await node.start_processes(partial(fail, how=how), 1)
    assert_nothing_is_left(node)
    assert not failures(caplog)
    if how == "error":
        assert caught.traceback[-1].name == "fail"


async def test_the_error_of_an_import_is_raised(node, tmp_path, monkeypatch):
    module = tmp_path / "broken_setup.py"
    module.write_text("def serve(node): ...")
    monkeypatch.syspath_prepend(tmp_path)
    setup = import_module("broken_setup").serve
    module.write_text("import no_such_library")
    try:
        with pytest.raises(ModuleNotFoundError, match="no_such_library"):
            await node.start_processes(setup, 1)
    finally:
        del sys.modules["broken_setup"]
    assert_nothing_is_left(node)


@pytest.mark.slow
async def test_one_failed_child_ends_the_others_and_a_later_start_works(node, tmp_path):
    setup = partial(fail_once, path=str(tmp_path / "failed"))
    with pytest.raises(LookupError):
        await node.start_processes(setup, 3)
    assert not started_processes()
    await eventually(lambda: names(node) == {node.id.name}, 30)
    assert len((await node.start_processes(setup, 1)).nodes) == 1


@pytest.mark.slow
async def test_a_child_whose_name_is_taken_fails_and_does_not_harm_that_member(start_node):
    parent = await start_node("a")
    other = await start_node("a.1", seeds=(parent,))
    before = other.id
    with pytest.raises(NameConflict):
        await parent.start_processes(serve, 1)
    assert (parent.ring.member("a.1").node, parent.ring.member("a.1").state) == (before, State.ALIVE)


@pytest.mark.slow
async def test_a_setup_that_does_not_return_is_ended_by_start_timeout(node, tmp_path):
    with pytest.raises(ProcessDied, match="start_timeout"):
        await node.start_processes(partial(fail, how="hang", began=str(tmp_path / "began")), 1, start_timeout=3)
    assert not started_processes()
    await eventually(lambda: names(node) == {node.id.name}, 30)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["spawned", "joined", "in setup"])
async def test_a_cancelled_start_leaves_nothing(node, tmp_path, moment):
    began = tmp_path / "began"
    reached = {"spawned": started_processes, "joined": lambda: len(node.ring) > 1, "in setup": began.exists}
    starting = asyncio.create_task(node.start_processes(partial(fail, how="hang", began=str(began)), 1))
    await eventually(reached[moment], WAIT)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert_nothing_is_left(node)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["close", "leave"])
async def test_a_start_fails_if_its_node_closes_or_leaves_meanwhile(start_node, tmp_path, end):
    node, began = await start_node("a"), tmp_path / "began"
    starting = asyncio.create_task(node.start_processes(partial(fail, how="wait", began=str(began)), 1))
    await eventually(began.exists, WAIT)
    await (node.aclose() if end == "close" else node.ring.leave())
    with pytest.raises(UsageError, match="closing or leaving"):
        await starting
    assert not started_processes()


# -- scripts

SCRIPT = """
import asyncio
from clusterkit import Node
from tests.integration.node.children.child_app import do_nothing

def own(node):
    print("set up")

async def main():
    async with Node("shop") as node:
        try:
            await node.start_processes({setup}, 1)
        finally:
            print("members:", len(node.ring))

print("imported")
if {guard}:
    asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["my program.py"], ["-m", "my program"]], ids=" ".join)
def test_a_child_imports_the_script_that_defines_its_setup(tmp_path, arguments):
    (tmp_path / "my program.py").write_text(SCRIPT.format(setup="own", guard="__name__ == '__main__'"))
    code, output = run(tmp_path, *arguments)
    assert (code, output.count("imported"), output.count("set up")) == (0, 2, 1), output


@pytest.mark.slow
def test_a_script_without_its_guard_is_refused(tmp_path):
    (tmp_path / "program.py").write_text(SCRIPT.format(setup="own", guard="True"))
    code, output = run(tmp_path, "program.py")
    assert code == 1, output
    assert "members: 1" in output
    assert "UsageError" in output
    assert 'if __name__ == "__main__"' in output


@pytest.mark.slow
def test_a_script_needs_no_guard_if_its_setup_is_in_a_module(tmp_path):
    (tmp_path / "program.py").write_text(SCRIPT.format(setup=do_nothing.__name__, guard="True"))
    code, output = run(tmp_path, "program.py")
    assert (code, output.count("imported")) == (0, 1), output
    assert "members: 2" in output
