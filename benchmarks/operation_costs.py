"""The cost of one operation among few and among ten times as many: ``python -m benchmarks.operation_costs``."""

import asyncio
import gc
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from statistics import median

from benchmarks import report
from clusterkit import Child, GenServer, Mailbox, NoReply, Stop, Supervisor, call, cast
from clusterkit.testing import SimCluster, simulate

Work = Callable[[], Awaitable[object]]
Scene = Callable[[SimCluster, int], Awaitable[Work]]
"""Prepares a cluster, and returns the function that performs the given number of operations."""


class Session(GenServer):
    """The actor of all scenes."""

    mailbox = Mailbox(100_000)

    @call(timeout=600)
    async def poll(self) -> None:
        """Never answer."""
        raise NoReply

    @call
    async def start_linked(self, count: int) -> None:
        """Start actors that are linked to this one."""
        for _ in range(count):
            await self.node.start(Session(), link=True)

    @cast
    async def fail(self) -> None:
        """Exit with a failure."""
        raise Stop("disconnected")


async def cancelled_calls(sim: SimCluster, count: int) -> Work:
    await sim["b"].start(Session(), name="hub")
    polls = asyncio.gather(*(sim["a"].ref(Session, "hub", on="b").call(Session.poll) for _ in range(count)))
    await asyncio.sleep(0.5)

    async def cancel() -> None:
        polls.cancel()
        await asyncio.gather(polls, asyncio.sleep(0.1), return_exceptions=True)

    return cancel


async def linked_starts(sim: SimCluster, count: int) -> Work:
    hub = await sim["a"].start(Session())
    return lambda: hub.call(Session.start_linked, count)


async def children(sim: SimCluster, count: int, *, are_deleted: bool) -> Work:
    supervisor = (await sim["a"].start(Supervisor())).proxy
    refs = [await supervisor.start_child(Child(Session, backoff=(0.1, 0.1))) for _ in range(count)]

    async def end() -> None:
        for ref in reversed(refs):
            await ref.cast(Session.fail)
        await asyncio.sleep(0.01 if are_deleted else 0.2)
        for ref in reversed(refs) if are_deleted else ():
            await supervisor.stop_child(ref)
            await supervisor.delete_child(ref)

    return end


async def readers(sim: SimCluster, count: int) -> Work:
    all_inside = asyncio.Barrier(count)

    async def read() -> None:
        async with sim["a"].lock("index", shared=True):
            await all_inside.wait()

    return lambda: asyncio.gather(*(read() for _ in range(count)))


SCENES: dict[str, tuple[Scene, int]] = {
    "cancelling an open call to one actor": (cancelled_calls, 500),
    "starting an actor that is linked to one owner": (linked_starts, 500),
    "restarting a child with a backoff": (partial(children, are_deleted=False), 500),
    "stopping and deleting a child that has failed": (partial(children, are_deleted=True), 500),
    "taking and releasing one read lock": (readers, 50),
}


async def microseconds(scene: Scene, count: int) -> float:
    async with SimCluster(2) as sim:
        work = await scene(sim, count)
        gc.disable()
        began = time.process_time()
        await work()
        used = time.process_time() - began
        gc.enable()
    return used / count * 1e6


def measure(rounds: int) -> str:
    """Return the table."""
    rows = []
    for name, (scene, count) in SCENES.items():
        few, many = (
            median(simulate(partial(microseconds, scene, size), seed=seed) for seed in range(rounds))
            for size in (count, 10 * count)
        )
        rows.append([name, str(count), report.figure(few, "us"), report.figure(many, "us"), report.figure(many / few)])
    return report.markdown(["operation", "among", "each", "among ten times as many", "growth"], rows)


def main() -> None:
    options = report.parser(__doc__, rounds=3).parse_args()
    logging.basicConfig(level=logging.ERROR)
    report.publish("operation-costs", measure(options.rounds), options)


if __name__ == "__main__":
    main()
