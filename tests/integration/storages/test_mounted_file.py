"""Containers, played by mount namespaces, that mount a SQLite file without its folder."""

import asyncio
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import count

import pytest

from clusterkit import LocalStore

UNSHARE = ["unshare", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
SERVICE = """
import asyncio, sys
from clusterkit import LocalStore, Node, StoreError

async def count(store):
    print("open", flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        print(await store.increment("orders"), flush=True)

async def main():
    if sys.argv[1] == "local":
        async with LocalStore("shop.db") as store:
            return await count(store)
    async with Node("shop", database="sqlite:///shop.db") as node:
        await count(node.store("shop"))

try:
    asyncio.run(main())
except StoreError as error:
    print(f"{error.reason}: {error}")
"""


class Service:
    """A process that counts an order for each line that it reads."""

    def __init__(self, process):
        self.process = process
        self.greeting = process.stdout.readline().strip()

    def order(self):
        print(file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())

    def stop(self):
        """Stop it in order, and return its log."""
        _, log = self.process.communicate(timeout=60)
        assert self.process.returncode == 0, log
        return log


@pytest.fixture
def volume(tmp_path):
    (volume := tmp_path / "the volume").mkdir()
    (volume / "shop.db").touch(0o600)
    return volume


@pytest.fixture
def start(tmp_path, volume):
    """Return a function that starts a container which mounts "shop.db" or ".", or with None a process of the host."""
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs root or user namespaces, and unshare")
    numbers = count()
    with ExitStack() as stack:

        def start(mounted, kind="node"):
            (app := tmp_path / f"my app {next(numbers)}").mkdir()
            (app / "shop.db").touch()
            command = [sys.executable, "-c", SERVICE, kind]
            if mounted is not None:
                script = 'mount --bind "$0/$1" "$PWD/$1"; cd "$PWD"; shift; exec "$@"'
                command = [*UNSHARE, "sh", "-ec", script, volume, mounted, *command]
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            variables = os.environ | {"CLUSTERKIT_LOCAL_DIR": f"{app} local"}
            process = subprocess.Popen(command, cwd=app if mounted else volume, env=variables, text=True, **pipes)
            stack.enter_context(process)
            stack.callback(process.kill)
            return Service(process)

        yield start


@pytest.mark.parametrize(("first", "second"), [("shop.db", "shop.db"), ("shop.db", None), (".", "shop.db")])
def test_a_second_log_is_refused_until_the_first_is_gone_and_nothing_is_lost(start, first, second):
    running = start(first)
    assert running.order() == 1
    refused = start(second)
    assert refused.greeting.startswith("in use: ")
    assert "mount the folder" in refused.greeting
    assert running.order() == 2
    assert ("mount the folder" in running.stop()) == (first == "shop.db")
    assert start(second).order() == 3


def test_the_command_line_gives_the_remedy_and_does_not_blame_the_url(start, volume):
    assert start("shop.db").greeting == "open"
    command = [sys.executable, "-m", "clusterkit", "jobs", "--database", "sqlite:///shop.db", "pause", "mail"]
    done = subprocess.run(command, cwd=volume, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode
    assert "mount the folder" in done.stdout
    assert "URL" not in done.stdout


def test_containers_with_the_folder_share_the_database_with_the_host(start):
    services = [start("."), start("."), start(None)]
    assert [service.order() for service in services] == [1, 2, 3]
    assert not any("mount" in service.stop() for service in services)


def test_a_killed_container_keeps_nobody_out(start):
    killed = start("shop.db")
    assert killed.greeting == "open"
    killed.process.kill()
    killed.process.wait()
    assert start("shop.db").greeting == "open"


def test_a_local_store_warns_too(start, volume):
    async def create():
        async with LocalStore(volume / "shop.db"):
            pass

    (volume / "shop.db").unlink()
    asyncio.run(create())
    running = start("shop.db", "local")
    assert running.order() == 1
    assert start("shop.db", "local").greeting.startswith("in use: ")
    assert "mount the folder" in running.stop()
