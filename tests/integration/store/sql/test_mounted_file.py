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
from tests.integration.support.store_members import release_environment, unpack_release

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


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """The last release that opened such a file."""
    return unpack_release("9a4a7f20", tmp_path_factory.mktemp("release"))


@pytest.fixture
def start(tmp_path, volume):
    """Return a function that starts a container which mounts "shop.db" or ".", or with None a process of the host."""
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs root or user namespaces, and unshare")
    numbers = count()
    with ExitStack() as stack:

        def start(mounted, kind="node", name="", release=None):
            (app := tmp_path / f"my app {name or next(numbers)}").mkdir(exist_ok=True)
            (app / "shop.db").touch()
            command = [sys.executable, "-c", SERVICE, kind]
            if mounted is not None:
                script = 'mount --bind "$0/$1" "$PWD/$1"; cd "$PWD"; shift; exec "$@"'
                command = [*UNSHARE, "sh", "-ec", script, volume, mounted, *command]
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            variables = os.environ | {"CLUSTERKIT_LOCAL_DIR": f"{app} local"}
            variables |= release_environment(release) if release else {}
            process = subprocess.Popen(command, cwd=app if mounted else volume, env=variables, text=True, **pipes)
            stack.enter_context(process)
            stack.callback(process.kill)
            return Service(process)

        yield start


@pytest.fixture(params=["node", "local"])
def kind(request, volume):
    async def create():
        async with LocalStore(volume / "shop.db"):
            pass

    if request.param == "local":
        (volume / "shop.db").unlink()
        asyncio.run(create())
    return request.param


def test_a_file_without_its_folder_is_refused_and_left_alone(start, volume, kind):
    before = (volume / "shop.db").read_bytes()
    assert "mount the folder" in start("shop.db", kind).greeting
    assert (volume / "shop.db").read_bytes() == before
    assert start(".", kind).order() == 1


def test_containers_with_the_folder_share_the_database_with_the_host(start):
    services = [start("."), start("."), start(None)]
    assert [service.order() for service in services] == [1, 2, 3]
    assert not any("mount" in service.stop() for service in services)


@pytest.mark.slow
def test_the_log_of_a_killed_container_is_saved_before_the_refusal(start, release, kind):
    killed = start("shop.db", kind, "old", release)
    assert [killed.order() for _ in range(3)] == [1, 2, 3]
    killed.process.kill()
    killed.process.wait()
    assert start("shop.db", kind, "old").greeting.endswith("mount the folder instead of the file")
    assert start(".", kind).order() == 4


@pytest.mark.slow
def test_the_folder_is_refused_while_an_earlier_release_uses_another_log(start, release, volume):
    running = start("shop.db", release=release)
    assert running.order() == 1
    assert start(".").greeting.startswith("in use: ")
    command = [sys.executable, "-m", "clusterkit", "jobs", "--database", "sqlite:///shop.db", "pause", "mail"]
    done = subprocess.run(command, cwd=volume, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode
    assert "mount the folder" in done.stdout
    assert "URL" not in done.stdout
    running.stop()
    assert start(".").order() == 2
