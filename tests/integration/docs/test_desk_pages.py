"""The recipes of the pages on testing and debugging do what the pages say, and the trouble appears without them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import clusterkit.sync
from clusterkit import GenServer, call
from clusterkit.testing import isolated
from examples.test_my_actor import Account, EmptyAccount
from tests.support.pages import ROOT, blocks_of

APPLICATION = """
import clusterkit.sync
print(clusterkit.sync.Node("shop").store("carts").get("ada"))
"""
AS_TEST = f"""
import unittest
unittest.TextTestRunner().run(unittest.TestSuite([unittest.FunctionTestCase(lambda: exec({APPLICATION!r}))]))
"""
CRASH = """
import asyncio
from clusterkit import GenServer, Node, cast

class Mailer(GenServer):
    @cast
    async def send(self) -> None:
        1 / 0

async def main():
    async with Node("mail") as node:
        mailer = await node.start(Mailer())
        async with node.monitor(mailer) as down:
            await mailer.cast(Mailer.send)
            await down
"""
NOTEBOOK = """
import ast, asyncio, sys

async def main():
    names, cell = {}, compile(sys.argv[1], "cell", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    for _ in range(2):
        await eval(cell, names)
    print(len(names["node"].ring.alive))
    await names["node"].aclose()

asyncio.run(main())
"""


def block(page: str, words: str) -> str:
    [text] = [block.text for block in blocks_of(ROOT / "docs/guides" / page) if words in block.text]
    return text


def run(folder: Path, program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    own = {"CLUSTERKIT_LOCAL_DIR": str(folder / "local"), "TMPDIR": str(folder), "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(
        command, cwd=folder, env=os.environ | own, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the test run inherits CLUSTERKIT_LOCAL_DIR")
def test_the_recipe_keeps_a_test_away_from_the_database_of_a_running_site(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    monkeypatch.setenv("CLUSTERKIT_DATABASE", f"sqlite:///{tmp_path}/shop.db")
    with clusterkit.sync.Node("shop") as site:
        site.store("carts").put("ada", "pear")
        assert run(tmp_path, AS_TEST).stdout == "pear\n"
        assert run(tmp_path, block("testing.md", "os.environ.pop(name, None)") + AS_TEST).stdout == "None\n"


async def test_a_factory_puts_a_fake_in_the_place_of_an_actor_by_key():
    class Checkout(GenServer):
        @call
        async def pay(self) -> int:
            return await self.node.actors(Account)["ada"].withdraw(4)

    checkout = Checkout()
    async with isolated(checkout) as ref:
        checkout.node.actors(Account, factory=EmptyAccount)
        with pytest.raises(ValueError, match="not enough money"):
            await ref.call(Checkout.pay)


@pytest.mark.parametrize(
    ("settings", "is_shown"),
    [
        ({}, True),
        ({"root": {"handlers": ["console"]}}, True),
        ({"root": {"handlers": ["null"]}}, False),
        ({"loggers": {"clusterkit": {"level": "CRITICAL"}}}, False),
    ],
)
def test_only_a_level_or_a_handler_hides_a_crash(tmp_path, settings, is_shown):
    handlers = {"console": {"class": "logging.StreamHandler"}, "null": {"class": "logging.NullHandler"}}
    configuration = (
        f"import logging.config\nlogging.config.dictConfig({settings | {'version': 1, 'handlers': handlers}})"
    )
    log = run(tmp_path, f"{CRASH}\n{configuration}\nasyncio.run(main())").stderr
    assert ("ZeroDivisionError" in log) is is_shown


CELLS = """
import asyncio
from clusterkit import ConfigError, GenServer, Node, job

def define():
    exec("class Cart(GenServer): ...\\n@job\\ndef greet(): ...", globals())

def give(node):
    for use in (lambda: node.actors(Cart), lambda: node.jobs.work(greet)):
        try:
            use()
            print("runs")
        except ConfigError:
            print("refused")

async def main():
    async with Node("shop", database="memory") as old, Node("shop", database="memory") as second:
        define()
        give(old), give(second)
        define()
        give(second)
        async with Node("shop", database="memory") as new:
            give(new)
            give(old), give(new)

asyncio.run(main())
"""


def test_a_new_node_is_refused_while_an_old_one_runs_an_earlier_definition(tmp_path):
    assert run(tmp_path, CELLS).stdout.split() == ["runs"] * 6 + ["refused"] * 2 + ["runs"] * 4


@pytest.mark.parametrize("first", ["LocalStore", "Node", "portal"])
def test_only_the_program_itself_disables_a_logger(tmp_path, first):
    program = f"""
import logging.config, pickle
class Own(logging.Logger): ...
logging.setLoggerClass(Own)
early, late, store, other = map(logging.getLogger, ["clusterkit.ring", "clusterkit.jobs", "clusterkit.store", "other"])
early.disabled = True
from clusterkit import {first}
late.disabled = True
logging.config.dictConfig(dict(version=1))
assert early.disabled and late.disabled and other.disabled and not store.disabled
assert isinstance(store, Own) and type(other) is Own and pickle.loads(pickle.dumps(store)) is store
late.disabled = False
for logger in (early, late, store):
    logger.error(logger.name)
"""
    assert run(tmp_path, program).stderr.split() == ["clusterkit.jobs", "clusterkit.store"]


def test_a_cell_that_runs_again_leaves_one_member(tmp_path):
    assert run(tmp_path, NOTEBOOK, block("develop.md", "globals()")).stdout == "1\n"
