"""Real processes of 0.11.0 and of this release refuse each other, whichever comes first and however they meet."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from clusterkit.testing.ports import hold_port
from tests.integration.support.store_members import ROOT, TIMEOUT, release_environment, unpack_release
from tests.support.postgres import run_postgres

pytestmark = [pytest.mark.slow, pytest.mark.essential]

TOO_OLD = "d1267f9c"  # 0.11.0
STEP = "runs clusterkit 0.11.0: upgrade all members to 0.12 first, or stop them all"

PROGRAM = """
import asyncio, json, sys
from clusterkit import Config, JoinError, Node

async def main(address, options, seeds):
    config = Config(**options.pop("config", {}))
    try:
        async with Node(address, config=config, **options) as node:
            if "@" in address:
                await node.ring.join("shop", seeds)
            print("ready", flush=True)
            await asyncio.to_thread(sys.stdin.readline)
            print(len(node.ring))
    except JoinError as error:
        print(f"{type(error).__name__}: {error}")

asyncio.run(main(*json.loads(sys.argv[1])))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return unpack_release(TOO_OLD, tmp_path_factory.mktemp("old"))


@pytest.fixture(scope="module")
def server():
    with run_postgres() as running:
        yield running


@contextmanager
def member(release, folder, address, options, seeds=()):
    variables = os.environ | release_environment(release) | {"CLUSTERKIT_LOCAL_DIR": str(folder)}
    command = [sys.executable, "-c", PROGRAM, json.dumps([address, options, seeds])]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env=variables, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(params=["seed", "encrypted seed", "group", "sqlite", "postgresql"])
def arguments(request, tmp_path):
    """Return the arguments of `member` for two nodes. With a database they have no folder in common, like containers."""
    cookie = {"cookie": "a secret of 16 bytes or more"}
    if request.param.endswith("seed"):
        options = cookie | {"config": {"encryption": "required"} if "encrypted" in request.param else {}}
        with hold_port() as held:
            seed = f"127.0.0.1:{held.getsockname()[1]}"
            yield (tmp_path, f"first@{seed}", options), (tmp_path, "second@127.0.0.1:0", options, [seed])
    elif request.param == "group":
        yield [(tmp_path / "local", "shop", {})] * 2
    else:
        options = {"database": f"sqlite:///{tmp_path}/shop.db"}
        if request.param == "postgresql":
            database = request.getfixturevalue("server").new_database(options="?schema=public")
            options = cookie | {"database": database, "config": {"discovery": "database"}}
        yield [(tmp_path / folder, "shop", options) for folder in ("one", "two")]


def meet(first, second, arguments):
    """Start one release after the other. Return the second's outcome, and the log of the first, which stays alone."""
    with member(first, *arguments[0]) as running:
        assert running.stdout.readline() == "ready\n", running.stderr.read()
        with member(second, *arguments[1]) as joining:
            outcome, _ = joining.communicate(timeout=TIMEOUT)
        members, log = running.communicate(timeout=TIMEOUT)
    assert members == "1\n"
    return outcome, log


def test_this_release_does_not_start_beside_one_that_is_too_old(old, arguments):
    outcome, _ = meet(old, ROOT, arguments)
    assert outcome.startswith("VersionMismatch: ")
    assert STEP in outcome


def test_a_release_that_is_too_old_does_not_start_beside_this_one(old, arguments):
    outcome, log = meet(ROOT, old, arguments)
    assert outcome.startswith(("VersionMismatch: ", "WrongDatabase: "))
    assert "upgrade-all-members-to-0.12-first" in outcome
    assert log.count(STEP) == 1
