"""Runs the members of a ring as child processes, from this release or an earlier one, and checks their reports."""

import asyncio
import io
import json
import os
import re
import socket
import subprocess
import sys
import tarfile
import tomllib
from collections import defaultdict
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from clusterkit.testing import Processes
from clusterkit.testing.history import Operation
from clusterkit.testing.linearizability import Register, linearizable
from tests.integration.store.store_app import MISSING, SHARED, STORES
from tests.integration.support.terminals import environment
from tests.support.nodes import COOKIE

ROOT = Path(__file__).parents[3]
TIMEOUT = 90.0  # seconds for any step, long enough for a busy machine
HOLD_AFTER = 10.0  # seconds; see `Members.replicated`


def unpack_release(commit, folder):
    """Extract the package of a commit. Skips the test without git or that commit."""
    try:
        archive = subprocess.run(["git", "archive", commit, "clusterkit"], cwd=ROOT, capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip(
            f"needs git and the commit {commit} of this repository: in a shallow clone, run git fetch --unshallow"
        )
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)
        tar.extractall(folder)
    for package in [file.parent for file in folder.glob("clusterkit/**/__init__.py")]:
        shared = ROOT / "tests" / "__pycache__" / commit / package.relative_to(folder)  # so that it is compiled once
        shared.mkdir(parents=True, exist_ok=True)
        if not (package / "__pycache__").exists():
            (package / "__pycache__").symlink_to(shared)
    return folder


def unpack_previous(folder):
    """Extract the package of the previous release, the only one that may run beside today's code."""
    plan = tomllib.loads((ROOT / ".ci/released.toml").read_text(encoding="utf-8"))
    return unpack_release(plan["commit"], folder)


def release_environment(release):
    """Return the variables with which Python imports an unpacked release."""
    return {"PYTHONPATH": os.pathsep.join((str(release), str(ROOT))), "PYTHONSAFEPATH": "1"}


async def run_release(release, *arguments):
    """Run Python with an unpacked release until it exits, so that it has stopped before today's code opens its data."""
    variables = os.environ | release_environment(release)
    options = {"cwd": release, "env": variables, "capture_output": True, "text": True, "timeout": 2 * TIMEOUT}
    done = await asyncio.to_thread(subprocess.run, [sys.executable, *arguments], **options)
    assert done.returncode == 0, done.stderr


class Output(NamedTuple):
    code: int
    text: str

    @property
    def data(self):
        return json.loads(self.text)["data"]


class RefusedError(Exception):
    """A member answered with an error."""


class Members:
    """Each name keeps its port and its state directory. A method of `store_app.Member` is called with `ask`."""

    def __init__(self, processes, sockets, folder, *, disk=True, actors=False, rejoins=False, **config):
        self.processes = processes
        self.running = []
        self.addresses = {}
        self._sockets = sockets
        self._folder = folder
        self._disk = disk
        self._settings = {"actors": actors, "rejoins": rejoins, "config": config}
        self._ports = {}
        self._runs_release_0_1 = {}
        self._has_old_member_left = False

    def address(self, name):
        """Return the address of a member. It stays bound, so that no other program gets it while the member is stopped."""
        if name not in self.addresses:
            reserved = self._sockets.enter_context(socket.socket())
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            self.addresses[name] = f"127.0.0.1:{reserved.getsockname()[1]}"
        return self.addresses[name]

    async def start(self, *names, release=None, disk=None, write=False, **config):
        """Start members concurrently. They run the current code unless ``release`` is an unpacked release."""
        for name in names:
            self.address(name)
        on_disk = self._disk if disk is None else disk
        await asyncio.gather(*(self._start(name, release, on_disk, write, config) for name in names))

    async def _start(self, name, release, disk, write, config):
        argument = self._settings | {
            "address": f"{name}@{self.addresses[name]}",
            "folder": str(self._folder / name) if disk else None,
            "seeds": self.seeds(name),
            "alone": not self.running,
            "config": self._settings["config"] | config,
        }
        child = await self.spawn(name, "tests.integration.store.store_app:serve", argument, release)
        started = await child.reported("port", timeout=TIMEOUT)
        assert Path(started["source"]).is_relative_to(release or ROOT)
        self._ports[name] = started["port"]
        self._runs_release_0_1[name] = release is not None and (release / "clusterkit/store/led.py").exists()
        self.running.append(name)
        if write:
            await self.ask(name, "write", actors=self._settings["actors"])

    async def spawn(self, name, target, argument, release):
        within = ["env", *map("=".join, release_environment(release).items())] if release else []
        return await self.processes.start(name, target, argument, within=within)

    def seeds(self, name):
        return [address for other, address in self.addresses.items() if other != name]

    async def stop(self, *names, how="leave"):
        """Stop members together: "leave" and "stay" are SIGTERM with and without leaving the ring, "kill" is SIGKILL."""
        for name in names:
            if how == "stay":
                await self.ask(name, "stay")
        for name in names:
            self.running.remove(name)
            self._has_old_member_left |= how == "leave" and self._runs_release_0_1[name]
            self.processes[name].kill() if how == "kill" else self.processes[name].terminate()
        for name in names:
            status = await self.processes[name].ended(timeout=TIMEOUT)
            assert how == "kill" or status == 0

    async def ask(self, name, method, /, *arguments, **options):
        async with asyncio.timeout(TIMEOUT):
            reader, writer = await asyncio.open_connection("127.0.0.1", self._ports[name])
            try:
                writer.write(json.dumps([method, arguments, options]).encode())
                writer.write_eof()
                answer = json.loads(await reader.read())
            finally:
                writer.close()
        if "error" in answer:
            raise RefusedError(f"{name}: {answer['error']}")
        return answer["result"]

    def command_line(self, name, *words):
        """Return the arguments of ``clusterkit`` for a command to a member."""
        return ["-p", self.addresses[name].rpartition(":")[2], "-t", "60", *words]

    async def command(self, name, *words, release=None):
        """Run ``clusterkit`` against a member. Its output is JSON unless the words say otherwise."""
        variables = environment(self._folder, COOKIE) | (release_environment(release) if release else {})
        arguments = [sys.executable, "-m", "clusterkit", *self.command_line(name, *words)]
        streams = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        ran = await asyncio.to_thread(subprocess.run, arguments, env=variables, timeout=TIMEOUT, **streams)
        return Output(ran.returncode, ran.stdout + ran.stderr)

    async def until(self, condition, name, method, /, *arguments, **options):
        """Ask a member until its answer meets a condition, and return that answer."""
        answer = None
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                while True:
                    try:
                        if condition(answer := await self.ask(name, method, *arguments, **options)):
                            return answer
                    except RefusedError as error:
                        answer = error
                    await asyncio.sleep(0.2)
        raise AssertionError(f"the last reply of {name} to {method} was {str(answer)[:1000]}")

    async def replicated(self, *names):
        """Wait until some members, or all, see each other and say that every replica is in its place.

        A partition counts as unavailable while it is being created, and on a crowded machine some fresh key is always
        creating one. So if the wait is long, the members write only their other keys until it ends.
        """

        def is_done(status):
            left = status["under_replicated"] + status["moving"] + status["unavailable"]
            return not left and set(self.running) <= set(status["alive"])

        async def wait():
            for name in names or self.running:
                await self.until(is_done, name, "status")

        try:
            await asyncio.wait_for(wait(), HOLD_AFTER)
        except TimeoutError:
            await asyncio.gather(*(self.ask(name, "hold_fresh_keys", True) for name in self.running))
            await wait()
            await asyncio.gather(*(self.ask(name, "hold_fresh_keys", False) for name in self.running))

    # -- checks of the members' reports

    def _lives(self):
        return [life for name in self._ports for life in self.processes.lives(name)]

    def reports(self, key):
        return [report for life in self._lives() for report in life.reports if key in report]

    def events(self):
        """Return the reports of conflicts and losses, except for one that release 0.1 causes without losing anything.

        While it leaves, it may create a partition for a running write, and exit before the voters have received it. That
        looks like voters that have lost their data. Each writer has one such write at a time.
        """
        texts = [report["text"] for report in self.reports("event")]
        is_excused = re.compile(r"StoreDataLoss\(partitions=[123],").match
        return [text for text in texts if not (self._has_old_member_left and is_excused(text))]

    async def progress(self, writes=5):
        """Wait until each running member has had some more writes acknowledged."""

        def written(name):
            return sum("acknowledged" in report for report in self.processes[name].reports)

        goals = {name: written(name) + writes for name in self.running}
        async with asyncio.timeout(TIMEOUT):
            while any(written(name) < goal for name, goal in goals.items()):
                await asyncio.sleep(0.05)

    def written(self, store):
        return {report["acknowledged"] for report in self.reports("acknowledged") if report["store"] == store}

    async def check_writes(self, name):
        """Check that a member lists every fresh key whose write has been acknowledged."""
        for store, copies in STORES.items():
            written = self.written(store)
            found = await self.until(lambda _: True, name, "items", store, copies)
            lost = sorted(key for key in written if found.get(key) != key)
            assert not lost, f"{name} misses {len(lost)} of {len(written)} keys of {store}: {lost[:5]}"

    def not_linearizable(self):
        """Return the shared keys whose histories are not linearizable."""
        by_key = defaultdict(list)
        for life in self._lives():
            operations = defaultdict(dict)
            for report in life.reports:
                if "operation" in report:
                    operations[report["operation"]] |= report
            for fields in operations.values():
                key, kind = fields.pop("name").split()
                del fields["operation"]
                if kind != "read" or fields["outcome"] == "ok":
                    by_key[key].append(Operation(life.name, kind, **fields))
        return [key for key, history in by_key.items() if not linearizable(history, Register(MISSING))]

    async def check_all(self):
        """End the writes, and check that nothing was lost or doubled, and that there is one fully replicated store."""
        for name in self.running:
            await self.ask(name, "rest")
        await self.replicated()
        assert self.reports("acknowledged")
        for name in self.running:
            await self.check_writes(name)
            assert len(await self.ask(name, "identity")) <= 1
        assert self.events() == [], self.events()
        assert self.not_linearizable() == []
        for key in SHARED if self._settings["actors"] else ():
            counts = [report["count"] for report in self.reports("counted") if report["counted"] == key]
            assert len(set(counts)) == len(counts)
            assert await self.until(bool, self.running[0], "add", key) > max(counts, default=0)


@asynccontextmanager
async def member_processes(folder, **settings):
    """Yield a `Members` object, and kill all its processes on exit."""
    (logs := folder / "logs").mkdir(parents=True)
    with ExitStack() as sockets:
        async with Processes(logs=logs, environment={"CLUSTERKIT_COOKIE": COOKIE}) as processes:
            yield Members(processes, sockets, folder, **settings)
