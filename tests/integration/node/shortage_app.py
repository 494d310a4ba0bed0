"""Imposes a passing fault on the nodes of this process, and then uses every feature. It prints the failures as JSON.

Arguments: a folder, the fault, the layout, and "used" or "unused" for whether the features have run before the fault.
"""

import asyncio
import json
import os
import resource
import sys
import threading
from collections import Counter
from contextlib import AsyncExitStack, contextmanager
from itertools import count
from pathlib import Path

from clusterkit import CacheGroup, ClusterError, Config, GenServer, LocalStore, Node, alarm, call, connect, job
from clusterkit.runtime import failed_tasks
from clusterkit.services.store import local
from clusterkit.services.store.exclusive_file import Database
from clusterkit.services.store.replication import journal

COOKIE = "a secret of 16 bytes or more"
SECONDS = 4.0  # of the fault
SOON = 40.0

numbers, rung, ticks = count(), set(), Counter()


@contextmanager
def threads():
    threading.stack_size(1 << 50)  # no stack of this size can be mapped
    try:
        yield
    finally:
        threading.stack_size(0)


@contextmanager
def descriptors():
    former = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, former[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, former)


@contextmanager
def hanging_disk():
    write, is_back = Database.write, threading.Event()

    def hang(database, *statements, **options):
        if database.path.parent.name == "a":
            is_back.wait()
        write(database, *statements, **options)

    Database.write = hang
    try:
        yield
    finally:
        is_back.set()


FAULTS = {fault.__name__: fault for fault in (threads, descriptors, hanging_disk)}


@job
def double(number: int) -> int:
    return 2 * number


@job
async def tick() -> None:
    ticks["all"] += 1


class Bell(GenServer):
    number: int = 0

    @call
    async def wind(self, number: int) -> None:
        self.number = number
        self.set_alarm(self.ring_once, delay=0.1)

    @alarm
    async def ring_once(self) -> None:
        rung.add(self.number)

    @call(thread=True)
    def is_on_loop(self) -> bool:
        return threading.current_thread() is threading.main_thread()


async def until(condition) -> None:
    while not condition():
        await asyncio.sleep(0.05)


class Features:
    """Each public method uses one feature of a node."""

    def __init__(self, node: Node, own: LocalStore) -> None:
        self._node, self._own, self._cache = node, own, None

    async def store(self) -> None:
        store, key = self._node.store("carts"), str(next(numbers))
        await store.put(key, bytes(200_000))
        await store.increment("old")
        assert key in [key async for key, _ in store.items()]

    async def local_store(self) -> None:
        await self._own.increment("visits")

    async def lock(self) -> None:
        async with self._node.lock(f"lock {next(numbers)}"):
            pass

    async def actor(self) -> None:
        bell = self._node.actors(Bell)[str(number := next(numbers))]
        await bell.wind(number)
        await until(lambda: number in rung)
        if await bell.is_on_loop():
            os._exit(3)

    async def jobs(self) -> None:
        assert await (await self._node.jobs.enqueue(double, 2)).result() == 4

    async def schedule(self) -> None:
        await self._node.jobs.cron(tick, every=1)
        before = ticks["all"]
        await until(lambda: ticks["all"] > before)

    async def topic(self) -> None:
        async with self._node.topic(name := f"news {next(numbers)}").subscribe() as messages:
            await self._node.topic(name).publish(1)
            await anext(messages)

    async def cache(self) -> None:
        self._cache = self._cache or CacheGroup(self._node, f"rows-{self._node.id.name}", lambda key: key.encode())
        assert await self._cache.get(key := str(next(numbers))) == key.encode()


async def failures(users: list[Features], timeout: float) -> list[str]:
    works = [getattr(user, name) for user in users for name in vars(Features) if name[0] != "_"]
    results = await asyncio.gather(*(asyncio.wait_for(work(), timeout) for work in works), return_exceptions=True)
    return [f"{work.__name__}: {result!r}" for work, result in zip(works, results, strict=True) if result is not None]


async def open_nodes(folder: Path, layout: str, stack: AsyncExitStack) -> list[Node]:
    cookie = folder / "cookie"
    cookie.touch(0o600)
    cookie.write_text(COOKIE)
    if layout == "members":
        config = Config(voters=list("abc"))
        nodes = [Node(f"{name}@127.0.0.1:0", cookie=cookie, state_dir=folder / name, config=config) for name in "abc"]
    elif layout == "workers":
        nodes = [Node("shop", cookie=cookie, state_dir=folder / "a") for _ in range(3)]
    else:
        nodes = [Node("shop", cookie=cookie, database=f"sqlite:///{folder}/shop.db") for _ in range(2)]
    for node in nodes:
        await stack.enter_async_context(node)
        if layout == "members":
            await node.ring.join("shop", [] if node is nodes[0] else [nodes[0].id.address])
    return nodes


async def main(folder: Path, fault: str, layout: str, mode: str) -> dict[str, object]:
    journal._IDLE = local._IDLE = 0.5  # so that their threads have exited when the fault begins
    async with AsyncExitStack() as stack:
        own = await stack.enter_async_context(LocalStore(folder / "own.sqlite"))
        nodes = await open_nodes(folder, layout, stack)
        for node in nodes if mode == "used" else ():
            node.jobs.work(double)
            node.actors(Bell)
        leaving = nodes.pop(0) if layout == "workers" else None  # it holds the directory
        users = [Features(node, own) for node in nodes]
        found = {"before": await failures(users, SOON) if mode == "used" else []}
        await asyncio.sleep(1.5)
        with FAULTS[fault]():
            stopping = asyncio.ensure_future(leaving.aclose() if leaving else asyncio.sleep(0))
            await asyncio.gather(failures(users, SECONDS), asyncio.sleep(SECONDS))
        await stopping
        for node in nodes if mode == "unused" else ():
            node.jobs.work(double)
        deadline = asyncio.get_running_loop().time() + SOON
        while (after := await failures(users, 10.0)) and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(1.0)
        unready = [node.why_not_ready for node in nodes if not node.ready]  # a new cookie cuts the links for a moment
        (folder / "cookie").write_text(COOKIE.upper())
        await asyncio.wait_for(until_new_cookie_works(nodes[-1]), SOON)
        members = [node.store.backend.service.member for node in nodes if layout != "sqlite"]
        return found | {
            "after": after,
            "unready": unready,
            "failed disks": [str(member.failure) for member in members if member.failure],
            "dead tasks": list(failed_tasks()),
        }


async def until_new_cookie_works(node: Node) -> None:
    while True:
        try:
            async with connect(node.id.address, cookie=COOKIE.upper()):
                return
        except ClusterError:
            await asyncio.sleep(0.5)


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(Path(sys.argv[1]), *sys.argv[2:]))))
