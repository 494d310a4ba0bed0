"""Three hosts on this machine run 30 workers, while an agent, a worker and a Portal are killed.

python -m examples.scheduler.run          # keeps running: open the page that it prints; Ctrl-C stops everything
python -m examples.scheduler.run --once   # exits after the last step
"""

import argparse
import asyncio
import json
import os
import secrets
import signal
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections import Counter
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

ROOT = Path(__file__).parents[2]
TASKS = "examples/scheduler/tasks.toml"
WORKERS = 30
TIMEOUT = 120.0  # seconds that any step may take, even on a busy machine
POLL = 0.05


class Program:
    """A running `clusterkit` command."""

    def __init__(self, process: Process) -> None:
        self.process = process

    @classmethod
    async def start(cls, *arguments: str) -> "Program":
        command = (sys.executable, "-m", "clusterkit", *arguments)
        return cls(await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=PIPE, stdin=DEVNULL))

    async def read(self, words: str) -> str:
        """Read its output until it prints these words, and return the rest of that line."""
        assert self.process.stdout is not None
        async with asyncio.timeout(TIMEOUT):
            async for line in self.process.stdout:
                _, found, after = line.decode().strip().partition(words)
                if found:
                    return after
        raise SystemExit(f"a program exited before it printed {words!r}")

    async def end(self, how: signal.Signals = signal.SIGTERM) -> None:
        with suppress(ProcessLookupError):
            self.process.send_signal(how)
        await self.process.communicate()


class Portal(Program):
    """A Portal with its HTTP server."""

    keys = url = node = ""

    @classmethod
    async def open(cls, name: str, seed: str = "") -> "Portal":
        options = ("--ring", "scheduler", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0")
        program = await cls.start("portal", f"{name}@127.0.0.1:0", *options, *(("--seed", seed) if seed else ()))
        assert isinstance(program, Portal)
        program.node = await program.read("listens on ")
        program.keys = await program.read("serves keys on ")
        program.url = await program.read("manages workers on ")
        return program

    async def ask(self, path: str, data: object = None) -> Any:
        """Send an HTTP request, and retry while the server answers 503."""
        body = None if data is None else json.dumps(data).encode()
        request = Request(f"{self.url}/manage/{path}", body, {"Content-Type": "application/json"})  # noqa: S310 - our own

        def send() -> Any:
            with urlopen(request, timeout=TIMEOUT) as answer:  # noqa: S310
                return json.load(answer)

        while True:
            try:
                return await asyncio.get_running_loop().run_in_executor(None, send)
            except HTTPError as error:
                if error.code != HTTPStatus.SERVICE_UNAVAILABLE:
                    raise
            await asyncio.sleep(POLL)


class Hosts:
    """Three Portals on a ring, three agents, and their workers."""

    def __init__(self, folder: Path, lease: float = 10.0) -> None:
        self.folder = folder
        self.lease = lease
        self.portals: list[Portal] = []
        self.agents: dict[str, Program] = {}

    async def start(self) -> None:
        self.portals.append(await Portal.open("p1"))
        self.portals += await asyncio.gather(*(Portal.open(name, self.portals[0].node) for name in ("p2", "p3")))
        await asyncio.gather(*(self.start_agent(name) for name in ("one", "two", "three")))
        async with asyncio.timeout(TIMEOUT):
            while True:
                if all([len((await portal.ask("hosts"))["hosts"]) == len(self.agents) for portal in self.portals]):
                    break
                await asyncio.sleep(POLL)

    async def start_agent(self, name: str) -> None:
        portals = [word for portal in self.portals for word in ("--portal", portal.keys)]
        options = ("--tasks", TASKS, "--state-dir", str(self.folder / name), "--lease", str(self.lease))
        self.agents[name] = agent = await Program.start("agent", name, *options, *portals)
        await agent.read(f"host {name} is connected")

    async def end(self) -> None:
        await asyncio.gather(*(agent.end() for agent in self.agents.values()))
        await asyncio.gather(*(portal.end() for portal in self.portals))

    async def workers(self) -> list[dict[str, Any]]:
        """Return the workers that run, as the last Portal sees them."""
        found: list[dict[str, Any]] = (await self.portals[-1].ask("workers"))["workers"]
        return [worker for worker in found if worker["state"] == "running"]


async def all_run(hosts: Hosts, unlike: int = 0) -> None:
    """Wait until all workers are running and none has the pid ``unlike``. Print how many each host runs."""
    now = asyncio.get_running_loop().time
    start = now()
    async with asyncio.timeout(TIMEOUT):
        while True:
            workers = await hosts.workers()
            if len(workers) == WORKERS and unlike not in {worker["pid"] for worker in workers}:
                break
            await asyncio.sleep(POLL)
    counts = Counter(worker["host"] for worker in workers)
    shares = ", ".join(f"{count} on {name}" for name, count in sorted(counts.items()))
    print(f"  {WORKERS} workers run after {now() - start:.1f} s: {shares}", flush=True)


def say(step: str) -> None:
    print(f"-- {step}", flush=True)


async def play(hosts: Hosts) -> None:
    """Start the workers, and kill an agent, a worker and a Portal in turn."""
    say(f"create {WORKERS} workers")
    await hosts.portals[0].ask("create", {"taskName": "resize", "threadCount": WORKERS})
    await all_run(hosts)

    say("kill -9 the agent of host two")
    lost = next(worker["pid"] for worker in await hosts.workers() if worker["host"] == "two")
    await hosts.agents.pop("two").end(signal.SIGKILL)
    await all_run(hosts, unlike=lost)

    say("kill -9 a worker")
    killed = (await hosts.workers())[0]["pid"]
    os.kill(killed, signal.SIGKILL)
    await all_run(hosts, unlike=killed)

    say("kill -9 a Portal, and start the agent of host two again")
    await hosts.portals.pop(0).end(signal.SIGKILL)
    await hosts.start_agent("two")
    await all_run(hosts)


async def main(*, once: bool) -> None:
    os.environ["CLUSTERKIT_COOKIE"] = secrets.token_hex(32)  # for the Portals, which are nodes
    with tempfile.TemporaryDirectory(prefix="clusterkit-scheduler-") as folder:
        hosts = Hosts(Path(folder))
        try:
            await hosts.start()
            await play(hosts)
            if not once:
                print(f"open {hosts.portals[-1].url} in a browser; Ctrl-C stops everything", flush=True)
                await asyncio.get_running_loop().create_future()
        finally:
            await hosts.end()
    print("done")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--once", action="store_true", help="exit after the last step")
    with suppress(KeyboardInterrupt):
        asyncio.run(main(once=parser.parse_args().once))
