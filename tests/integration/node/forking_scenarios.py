"""Scenarios that fork while a node runs. Each ends by itself, with status 0 on success.

Run one with ``python -m tests.integration.node.forking_scenarios STORY LOOP``; see test_forked_workers.py.
"""

import asyncio
import contextlib
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from multiprocessing.process import BaseProcess

import pytest

from clusterkit import CallTimeout, Config, GenServer, Node, Timers, UsageError, call
from clusterkit.core.disk.state_file import StateFile
from tests.integration.support.viewer import Viewer
from tests.support.nodes import COOKIE, eventually

FORK = multiprocessing.get_context("fork")
LONG = 60.0
LOOPS = ("asyncio", "uvloop")
WATCHED = Config(
    watchdog=20.0, drain_timeout=2.0, timers=Timers.wan()
)  # its thread runs: Python warns of a fork beside threads


class Counter(GenServer):
    """Counts its calls."""

    count = 0

    @call
    async def add(self) -> int:
        self.count += 1
        return self.count


async def ended(worker: BaseProcess) -> int | None:
    """Wait for the end of a worker; return its exit code."""
    await eventually(lambda: worker.exitcode is not None, LONG)
    return worker.exitcode


async def caught_up() -> None:
    """Wait until the loop has taken every signal that came before: they arrive in their order."""
    came = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, came.set)
    os.kill(os.getpid(), signal.SIGUSR1)
    async with asyncio.timeout(LONG):
        await came.wait()
    loop.remove_signal_handler(signal.SIGUSR1)


async def break_pool(which: signal.Signals) -> None:
    """End one worker of a process pool, which then ends the others by SIGTERM and waits for them."""
    loop = asyncio.get_running_loop()
    with ProcessPoolExecutor(2, mp_context=FORK) as pool:
        os.kill(await loop.run_in_executor(pool, os.getpid), which)
        with contextlib.suppress(BrokenProcessPool):
            while True:
                await loop.run_in_executor(pool, os.getpid)


async def signals(node: Node) -> None:
    """A signal ends the worker that it is sent to, and the node when it is sent to the node."""
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGHUP, sys.exit, "SIGHUP reached the parent")
    until = asyncio.ensure_future(node.run_until_signal())
    await caught_up()
    for which in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        ready, tell = FORK.Pipe(duplex=False)
        worker = FORK.Process(target=wait_for_end, args=(tell,))
        worker.start()
        assert ready.poll(LONG)
        assert worker.pid is not None
        os.kill(worker.pid, which)
        assert await ended(worker) == (1 if which == signal.SIGINT else -which)  # a KeyboardInterrupt is an error
        await caught_up()
        assert not until.done()
    await break_pool(signal.SIGTERM)
    await caught_up()
    assert not until.done()
    loop.remove_signal_handler(signal.SIGHUP)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await until == "SIGTERM"


def wait_for_end(tell: "multiprocessing.connection.Connection") -> None:
    """Say that the worker runs, and wait for a signal."""
    os.dup2(os.open(os.devnull, os.O_RDWR), 2)  # the traceback of a KeyboardInterrupt
    tell.send(True)
    threading.Event().wait(LONG)


async def misuse(node: Node) -> None:
    """A child that uses its parent's node gets an error, and the parent is unaffected."""
    ref = await node.start(Counter(), name="counter")
    assert await ref.call(Counter.add) == 1

    async def all_refused() -> None:
        for use in (
            lambda: ref.call(Counter.add),
            lambda: ref.cast("add"),
            lambda: node.start(Counter()),
            lambda: node.ping("parent"),
            lambda: node.ring.join("other"),
            lambda: node.stop("counter"),
            node.aclose,
        ):
            with pytest.raises(UsageError, match=f"process {parent}"):
                await use()

    parent = os.getpid()
    worker = FORK.Process(target=lambda: asyncio.run(all_refused()))
    worker.start()
    assert await ended(worker) == 0
    assert await ref.call(Counter.add) == 2


async def own_nodes(node: Node) -> None:
    """Children start nodes of their own and join their parent's, whatever thread forked them."""

    async def live(name: str) -> None:
        async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=WATCHED) as own:
            await own.ring.join("forks", [f"localhost:{port}"], timeout=LONG)
            assert await own.ref(Counter, "counter", on="parent").call(Counter.add)

    def start(name: str) -> None:
        worker = FORK.Process(target=lambda: asyncio.run(live(name)))
        worker.start()
        workers.append(worker)

    port = node.id.port
    counter = Counter()
    await node.start(counter, name="counter")
    workers: list[BaseProcess] = []
    start("main")
    assert await ended(workers[0]) == 0
    thread = threading.Thread(target=start, args=("thread",))
    thread.start()
    await eventually(lambda: len(workers) == 2, LONG)
    assert await ended(workers[1]) == 0
    thread.join(LONG)
    assert counter.count == 2
    await eventually(lambda: [member.name for member in node.ring.members] == ["parent"], LONG)


async def deaths(node: Node) -> None:
    """Workers with nodes of their own are killed in turn, and a process pool each time: all others stay members."""

    async def live(name: str) -> None:
        async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=WATCHED) as own:
            await own.start(Viewer(), name="viewer")
            await own.ring.join("forks", [seed], timeout=LONG)
            await own.run_until_signal()

    async def agree() -> bool:
        for name in living:
            try:
                alive, downs = await node.ref(Viewer, "viewer", on=name).call(Viewer.view)
            except CallTimeout:
                return False
            assert killed.issuperset(downs)
            if set(alive) != living:
                return False
        return True

    async def until_all_agree() -> None:
        async with asyncio.timeout(LONG):
            while not await agree():
                await asyncio.sleep(0.05)

    seed = node.id.address
    await node.start(Viewer(), name="viewer")
    workers = {name: FORK.Process(target=lambda name=name: asyncio.run(live(name))) for name in ("a", "b", "c", "d")}
    for worker in workers.values():
        worker.start()
    living, killed = {"parent", *workers}, set[str]()
    await eventually(lambda: len(node.ring.members) == len(living), LONG)
    await until_all_agree()
    for name in ("a", "b", "c"):
        await break_pool(signal.SIGKILL)
        workers[name].kill()
        await ended(workers[name])
        living.remove(name)
        killed.add(name)
        await until_all_agree()
    workers["d"].terminate()
    assert await ended(workers["d"]) == 0  # its node has left
    await eventually(lambda: node.ring.get("d") is None, LONG)


async def locks(_: Node) -> None:
    """Children that are forked while threads of the parent write state files can write some themselves."""

    def save(name: str) -> None:
        with StateFile.open(f"{folder}/{name}", name) as file:
            file.save("ring", 1, b"state")

    def go_on(name: str) -> None:
        while not stop.is_set():
            save(name)

    stop = threading.Event()
    threads = [threading.Thread(target=go_on, args=(f"thread-{number}",)) for number in range(3)]
    with tempfile.TemporaryDirectory() as folder:
        for thread in threads:
            thread.start()
        try:
            for number in range(10):
                worker = FORK.Process(target=save, args=(f"child-{number}",))
                worker.start()
                assert await ended(worker) == 0
        finally:
            stop.set()
            for thread in threads:
                thread.join(LONG)


STORIES = {story.__name__: story for story in (signals, misuse, own_nodes, deaths, locks)}


async def tell(name: str) -> None:
    """Run a scenario with a node that has joined its ring."""
    async with Node("parent@127.0.0.1:0", cookie=COOKIE, config=WATCHED) as node:
        await node.ring.join("forks")
        await STORIES[name](node)


def main() -> None:
    """Run a scenario on the chosen event loop."""
    story, loop = sys.argv[1:]
    if loop == "uvloop":
        import uvloop  # noqa: PLC0415 - where it is asked for

        uvloop.run(tell(story))
    else:
        asyncio.run(tell(story))


if __name__ == "__main__":
    main()
