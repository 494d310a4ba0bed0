"""A test run does not join a running server, its own processes find each other, and other programs are not cut off."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from clusterkit import Node

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")]

TESTS = """
import asyncio, subprocess, sys, unittest
from clusterkit import Config, Node, NodeDown, connect

async def read(way):
    async with way("shop") as node:
        return await node.store("carts").with_(retry=30).get("ada")

def command():
    words = [sys.executable, "-m", "clusterkit", "--group", "shop", "status"]
    return subprocess.run(words, capture_output=True).returncode

class Shop(unittest.IsolatedAsyncioTestCase):
    async def test_apart(self):
        if __name__ != "__main__":  # a script has imported clusterkit before its runner started
            assert command() != 0
        with self.assertRaises(NodeDown):
            async with connect("shop", config=Config(call_timeout=0.5)):
                pass
        async with Node("shop") as node, node.lock("invoice"):
            assert await node.store("carts").get("ada") is None
            await node.store("carts").put("ada", "of the test")
            assert await read(connect) == "of the test"
            assert await asyncio.to_thread(command) == 0

if __name__ == "__main__":
    assert unittest.main(exit=False).result.wasSuccessful()
    assert asyncio.run(read(connect)) == "of the server"
"""
MANAGE = """
from django.conf import settings
from django.core.management import execute_from_command_line
settings.configure()
execute_from_command_line(["manage.py", "test"])
"""
READ = """
import asyncio, pytest, unittest, django.test
from clusterkit import connect

async def read():
    async with connect("shop") as client:
        assert await client.store("carts").get("ada") == "of the server"

def test_read():
    asyncio.run(read())
"""
WITH_LIFESPAN = """
import unittest
from clusterkit import sync, web

lifespan = web.lifespan("shop", database="sqlite:///test.db")
node = sync.Node("shop")

class Shop(unittest.TestCase):
    def test_put(self):
        node.store("carts").put("ada", 1)

unittest.main()
"""
DELETE_VARIABLES = """
import os

for name in list(os.environ):
    if name.startswith("CLUSTERKIT_"):
        del os.environ[name]
os.environ["CLUSTERKIT_LOCAL_DIR"] = os.path.abspath("own")
"""
ONCE = """
from clusterkit import sync

def test_once():
    with sync.Node("shop") as node:
        assert node.once("migrate", lambda: None)
"""
PYTEST = ("-m", "pytest", "-q")
XDIST = (*PYTEST, "-p", "xdist", "-n1")


@pytest.fixture
async def server(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    async with Node("shop") as node:
        await node.store("carts").put("ada", "of the server")
        assert (tmp_path / "local/shop").is_dir()  # this test has named the folder
        yield node


def run(folder: Path, *words: str, without: str = "") -> None:
    """Run Python as from a terminal, which has the server's variables and none of this run of pytest."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_") and name != without}
    environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env=environ, capture_output=True, text=True, timeout=90, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "runner",
    [PYTEST, XDIST, ("-m", "unittest"), ("test_shop.py",), ("-c", MANAGE)],
    ids=["pytest", "xdist", "unittest", "script", "django"],
)
async def test_a_run_has_a_group_of_its_own(server, tmp_path, runner):
    (tmp_path / "test_shop.py").write_text(TESTS)
    async with server.lock("invoice"):
        await asyncio.to_thread(run, tmp_path, *runner)
    assert await server.store("carts").get("ada") == "of the server"


async def test_a_blocking_node_that_a_script_has_created_before_its_runner_is_apart_too(server, tmp_path):
    program = """
import unittest
from clusterkit import sync
node = sync.Node("shop")

class Shop(unittest.TestCase):
    def test_apart(self):
        assert node.store("carts").get("ada") is None

unittest.main()
"""
    await asyncio.to_thread(run, tmp_path, "-c", program)


async def test_a_program_that_only_imports_the_runners_finds_its_group(server, tmp_path):
    await asyncio.to_thread(run, tmp_path, "-c", f"{READ}\ntest_read()")


async def test_a_program_that_runs_a_suite_as_a_check_finds_its_group(server, tmp_path):
    check = "unittest.TestSuite([unittest.FunctionTestCase(test_read)])"
    await asyncio.to_thread(
        run, tmp_path, "-c", f"{READ}\nassert unittest.TextTestRunner().run({check}).wasSuccessful()"
    )


@pytest.mark.parametrize("runner", [PYTEST, XDIST], ids=["pytest", "xdist"])
async def test_a_folder_that_the_tests_name_is_kept(server, tmp_path, runner):
    (tmp_path / "conftest.py").write_text(f"import os; os.environ['CLUSTERKIT_LOCAL_DIR'] = '{tmp_path}/local'")
    (tmp_path / "test_shop.py").write_text(READ)
    await asyncio.to_thread(run, tmp_path, *runner, without="CLUSTERKIT_LOCAL_DIR")


def test_all_workers_share_one_folder_for_all_runs(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    (tmp_path / "conftest.py").write_text("import clusterkit")
    (tmp_path / "test_shop.py").write_text(
        "import os\ndef test_folder(): os.makedirs(os.environ['CLUSTERKIT_LOCAL_DIR'], exist_ok=True)"
    )
    for _ in range(2):
        run(tmp_path, *PYTEST, "-p", "xdist", "-n2", "--dist=each")
    names = sorted(path.name for path in (tmp_path / "local").iterdir())
    assert names == [f"@tests-{os.getuid()}"]
    assert list((tmp_path / "local" / names[0]).iterdir()) == []


def test_a_process_agrees_with_a_runner_that_imports_clusterkit_later(tmp_path):
    (tmp_path / "test_shop.py").write_text(
        """
import subprocess, sys

def test_folder():
    program = "from clusterkit.core.disk.local_dir import local_dir; print(local_dir())"
    of_child = subprocess.check_output([sys.executable, "-c", program], text=True).strip()
    from clusterkit.core.disk.local_dir import local_dir
    assert of_child == local_dir() != ""
"""
    )
    run(tmp_path, *PYTEST, without="CLUSTERKIT_LOCAL_DIR")


def test_the_settings_of_a_lifespan_apply_to_the_tests_of_a_script(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    (tmp_path / "script.py").write_text(WITH_LIFESPAN)
    run(tmp_path, "script.py")
    assert (tmp_path / "test.db").exists()


def test_the_plugin_implies_memory_after_a_nested_conftest_has_deleted_the_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    (folder := tmp_path / "shop").mkdir()
    (folder / "conftest.py").write_text(DELETE_VARIABLES)
    (folder / "test_once.py").write_text(ONCE)
    run(tmp_path, *PYTEST, "-p", "clusterkit.testing.plugin")
