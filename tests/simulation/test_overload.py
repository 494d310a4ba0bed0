"""Overload ends when its cause ends: under steady load, a dependency is fifty times as slow for a minute.

Run it with ``-s`` to see each queue's time to recover, which ends when the last request that fails is made.
"""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import pytest

from clusterkit import CacheGroup, ClusterError, Config, GenServer, Node, call
from clusterkit.portal import Portal, PortalClient
from clusterkit.runtime import environment
from clusterkit.services.store.local import LocalStore
from clusterkit.testing import SimCluster, World
from tests.conftest import COOKIE
from tests.simulation.store.state_directories import Machines

pytestmark = [pytest.mark.simulation(seed=1), pytest.mark.slow]

BEFORE, SLOW, AFTER = 3, 60, 20  # seconds
CONFIG = Config(watchdog=None)


class Dependency:
    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.factor = 1
        self._monkeypatch = monkeypatch

    async def use(self, seconds):
        await asyncio.sleep(seconds * self.factor)

    def become_the_disk(self, seconds):
        async def in_thread(_, work):
            await self.use(seconds)
            return work()

        self._monkeypatch.setattr(type(environment()), "in_thread", in_thread)


@asynccontextmanager
async def cache(dependency, is_remote=False):
    async def load(key):
        await dependency.use(0.2)
        return key

    async with SimCluster(2) as sim:
        owner = CacheGroup(sim["a"], "products", load, load_limit=6)
        front = CacheGroup(sim["b"], "products", None, owns=False)
        await sim.settle(strict=True)
        yield (front if is_remote else owner).get


@asynccontextmanager
async def actor_calls(dependency):
    class Till(GenServer):
        @call
        async def pay(self, key: str) -> None:
            await dependency.use(0.03)

    async with SimCluster(2) as sim:
        await sim["a"].start(Till(), name="till")
        yield partial(sim["b"].ref(Till, "till", on="a").call, Till.pay)


@asynccontextmanager
async def on_disk(dependency, seconds=0.12):
    machines = Machines(dependency.folder, CONFIG)
    await machines.start("a", "b")
    await machines["a"].store("shop").put_many({str(number): "" for number in range(500)})
    dependency.become_the_disk(seconds)
    yield machines["a"]
    await machines.stop("a", "b")


@asynccontextmanager
async def in_database(dependency):
    network, url = World().network("a"), f"sqlite:///{dependency.folder}/shop.db"
    async with Node(f"a@{network.host}:7000", cookie=COOKIE, network=network, database=url, config=CONFIG) as node:
        await node.ring.join("shop")
        dependency.become_the_disk(0.12)
        yield node


class Visit(GenServer):
    pages: int = 0

    @call
    async def view(self) -> None:
        self.pages += 1


@asynccontextmanager
async def actor_starts(dependency, storage):
    async with storage(dependency) as node:
        visits = node.actors(Visit)
        yield lambda key: visits[key].view()


@asynccontextmanager
async def actor_inits(dependency, init_timeout=5):
    pool = asyncio.Semaphore(6)

    class Profile(Visit):
        async def init(self) -> None:
            async with pool:
                await dependency.use(0.2)

    async with SimCluster(1) as sim:
        profiles = sim["a"].actors(Profile, init_timeout=init_timeout)
        yield lambda key: profiles[key].view()


@asynccontextmanager
async def writes(dependency, storage):
    async with storage(dependency) as node:
        yield lambda key: node.store("shop").put(key, "")


@asynccontextmanager
async def served(store):
    world = World()
    async with (
        Portal(store, "0.0.0.0:7777", network=world.network("portal")),
        PortalClient(f"{world.network('portal').host}:7777", network=world.network("client")) as client,
    ):
        yield lambda key: client.set(key, "")


@asynccontextmanager
async def single_portal(dependency):
    async with LocalStore(dependency.folder / "portal.db") as store, served(store) as request:
        dependency.become_the_disk(0.2)
        yield request


@asynccontextmanager
async def ring_portal(dependency):
    async with on_disk(dependency) as node, served(node.store("shop")) as request:
        yield request


QUEUES = {
    "cache": cache,
    "cache of a peer": partial(cache, is_remote=True),
    "actor calls": actor_calls,
    "actor starts on disk": partial(actor_starts, storage=on_disk),
    "actor starts in a database": partial(actor_starts, storage=in_database),
    "actor starts with a short init_timeout": actor_inits,
    "actor starts with the default init_timeout": partial(actor_inits, init_timeout=300),
    "writes on disk": partial(writes, storage=on_disk),
    "writes in a database": partial(writes, storage=in_database),
    "single Portal": single_portal,
    "Portal of a ring": ring_portal,
}
RATE = 20  # requests a second
LIMITS = {"actor starts with the default init_timeout"}  # the manual says that they take longer
COSTLY = {"cache of a peer", "actor starts with the default init_timeout", "actor starts on disk", "Portal of a ring"}


@pytest.mark.parametrize(
    "queue", [pytest.param(name, marks=[pytest.mark.long] if name in COSTLY else []) for name in QUEUES]
)
async def test_requests_succeed_within_15_s_after_a_slow_minute(queue, tmp_path, monkeypatch):
    dependency, failed = Dependency(tmp_path, monkeypatch), []

    async def attempt(number):
        try:
            await request(f"key-{number}")
        except ClusterError:
            failed.append(number / RATE - BEFORE - SLOW)

    async with QUEUES[queue](dependency) as request, asyncio.TaskGroup() as attempts:
        for number in range((BEFORE + SLOW + AFTER) * RATE):
            dependency.factor = 50 if BEFORE <= number / RATE < BEFORE + SLOW else 1
            attempts.create_task(attempt(number))
            await asyncio.sleep(1 / RATE)
    print(f"{queue}: {len(failed)} requests failed, and it recovered after {max([0, *failed]):.1f} s")
    assert failed, "the queue was never overloaded"
    assert (max(failed) < 15) == (queue not in LIMITS)
