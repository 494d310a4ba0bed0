"""The actors, jobs and setup functions that the children of these tests import."""

import asyncio
import logging
import os
import re
import sys
import threading
import time
from pathlib import Path

from clusterkit import GenServer, Node, call, cast, current_job, job
from tests.support.nodes import eventually

logger = logging.getLogger("shop")
FOREVER = 600.0  # seconds


def hold_interpreter() -> None:
    """Stay in C code that keeps the interpreter lock, so that only a kill ends the process."""
    re.match("(a+)+$", "a" * 80 + "b")


class Worker(GenServer):
    """The actor that each child offers as a service."""

    crash_on = (KeyError,)

    @call
    async def pid(self) -> int:
        return os.getpid()

    @call(timeout=FOREVER)
    async def hang(self, began: str) -> None:
        Path(began).touch()
        hold_interpreter()

    @call(timeout=FOREVER)
    async def block_until(self, path: str) -> int:
        while not Path(path).exists():
            time.sleep(0.01)
        return os.getpid()

    @cast
    async def crash(self) -> None:
        raise KeyError("weights")

    @call
    async def lock(self, name: str) -> int:
        async with self.node.lock(name) as lock:
            return lock.token

    @call
    async def variables(self) -> dict[str, str]:
        return {name: value for name, value in os.environ.items() if name.endswith("_THREADS")}

    @call
    async def settings(self) -> dict[str, float | None]:
        return {"watchdog": self.node.config.watchdog, "call_timeout": self.node.config.call_timeout}


class Room(GenServer):
    moves: int

    @call
    async def move(self) -> tuple[int, int]:
        self.moves += 1
        return self.moves, os.getpid()


class Witness(GenServer):
    """Writes the reason for its end into a file. With ``gate``, it first waits until that file exists."""

    def __init__(self, path: str, gate: str = "") -> None:
        self.path, self.gate = path, gate

    async def terminate(self, reason: object) -> None:
        Path(self.path).write_text(str(reason))
        await eventually(lambda: not self.gate or Path(self.gate).exists())


async def serve(node: Node) -> None:
    await node.start(Worker(), name="worker", link=True)
    await node.services.register("worker", "workers")
    node.allow_start(Worker, Witness)


async def serve_rooms(node: Node) -> None:
    await serve(node)
    node.actors(Room)


async def serve_until(node: Node, gate: str) -> None:
    """Offer the service at once, and return when the file ``gate`` exists."""
    await serve(node)
    Path(f"{gate}.reached").touch()
    await eventually(Path(gate).exists, FOREVER)


async def serve_with_endless_thread(node: Node) -> None:
    await serve(node)
    threading.Thread(target=threading.Event().wait).start()


def do_nothing(node: Node) -> None: ...


def report(node: Node, order: int) -> None:
    print("order", order, "is printed")
    logger.debug("too fine")
    logger.info("order %d is loaded", order, extra={"order": order})
    try:
        {}["weights"]
    except KeyError:
        logger.exception("no weights")


async def save_at_close(node: Node) -> None:
    async def save() -> None:
        await node.store("notes").put("last", os.getpid())
        await node.ref(Worker, "helper", on=node.ring.member(node.id.name).parent).call(Worker.pid)
        logger.warning("saved")

    node.ring.before_leave(save)


async def close_slowly(node: Node, seconds: float) -> None:
    """Let the close take longer than ``Config.drain_timeout``, with a loop that keeps running."""
    close = node.aclose

    async def aclose(**options: bool) -> None:
        node.aclose = close
        await asyncio.sleep(seconds)
        await close(**options)

    node.aclose = aclose


async def fail(node: Node, how: str, began: str = "") -> None:
    match how:
        case "error":
            raise LookupError("no weights")
        case "exit":
            sys.exit(3)
        case "crash":
            os._exit(4)
        case "nested":
            await node.start_processes(do_nothing, 1)
        case "wait":
            Path(began).touch()
            await asyncio.Event().wait()
        case "hang":
            Path(began).touch()
            hold_interpreter()


async def fail_once(node: Node, path: str) -> None:
    """Fail in the first child that gets here, and serve in all others."""
    try:
        Path(path).touch(exist_ok=False)
    except FileExistsError:
        await serve(node)
    else:
        raise LookupError("no weights")


async def fail_while(node: Node, path: str) -> None:
    if Path(path).exists():
        raise LookupError("no weights")
    await serve(node)


def write_variables(node: Node, path: str) -> None:
    """Write the variables of the current stack, as an error tracker shows them."""
    frame, shown = sys._getframe(), []
    while frame := frame.f_back:
        shown.append(repr(dict(frame.f_locals)))
    Path(path).write_text("\n".join(shown))


@job(retries=0)
async def plain() -> list[int]:
    await current_job().node.store("counts").increment("runs")
    return [os.getpid()]


@job(process=True, retries=0)
def forked() -> list[int]:
    current_job().sync.store("counts").increment("runs")
    logger.warning("forked")
    return [os.getpid(), os.getppid()]


@job(process="spawn", retries=0)
def spawned() -> list[int]:
    current_job().sync.store("counts").increment("runs")
    logger.warning("spawned")
    return [os.getpid(), os.getppid()]


async def work(node: Node) -> None:
    await serve(node)
    node.jobs.work(plain, forked, spawned)
