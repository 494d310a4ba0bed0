"""A member that takes locks until it is killed, and reports what its blocks and registers do, with the machine's clock."""

import asyncio
import os
import random
from contextlib import suppress
from time import monotonic
from typing import Any

from clusterkit import ClusterError, Config, Lock, LockLost, Node, StaleToken
from clusterkit.testing.child import report
from tests.support.lock_checker import SIZES, RecordingRegisters

LEASE = 2.0  # seconds


async def member(given: dict[str, Any]) -> None:
    config = Config(lock_lease=LEASE, watchdog=None, redial_most=0.5, **given["place"])
    async with Node(**given["node"], config=config) as node, asyncio.TaskGroup() as tasks:
        await node.ring.join("test", given["seeds"], alone=True)
        while len(node.ring.members) < 3:
            await asyncio.sleep(0.05)
        client = await node.locks.client()
        client.registers = RecordingRegisters(
            client.registers, str(os.getpid()), monotonic, lambda its: report(access=its)
        )
        for name in SIZES:
            tasks.create_task(use(node, name))


async def use(node: Node, name: str) -> None:
    while True:
        with suppress(ClusterError):
            async with node.semaphore(name, SIZES[name]) as lock:
                note("enter", node, lock)
                with suppress(asyncio.CancelledError):  # a block that ignores its loss
                    await asyncio.sleep(random.uniform(0, 0.3))
                note("write", node, lock)
                if SIZES[name] == 1:
                    await append(node, name, lock.token)
        await asyncio.sleep(0.01)


def note(what: str, node: Node, lock: Lock) -> None:
    """Report a moment at which the lock was held: the process may be stopped between any two lines."""
    at = monotonic()
    with suppress(LockLost):
        lock.check()
        report(at=at, event=[what, lock.name, lock.token, node.id.name])


async def append(node: Node, name: str, token: int) -> None:
    try:
        tokens = await node.store("log").update(name, lambda tokens: [*(tokens or ()), token], fence=(name, token))
    except StaleToken:
        report(refused=token)
    else:
        report(stored=tokens[-2:])
