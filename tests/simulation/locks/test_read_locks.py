"""Read locks in whole clusters: their order, their errors, and readers and writers under kills, splits and deploys."""

import asyncio
from contextlib import suppress

import pytest

from clusterkit import (
    ClusterError,
    Config,
    ConfigError,
    Fence,
    LockLost,
    LockQueueFull,
    LockTimeout,
    UsageError,
    connect,
)
from clusterkit.cli.commands.locks import show_locks
from clusterkit.runtime import now, rng
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation(seeds=2)
FAULTS = {
    "kill": lambda sim: sim.crash("a"),
    "pause": lambda sim: sim.pause("a"),
    "split": lambda sim: sim.partition("a", ["b", "c"]),
}


class Holder:
    """A task that asks for the lock "index", and holds it until `leave`."""

    def __init__(self, node, **options):
        self.lock = node.lock("index", **options)
        self.holds = False
        self._done = asyncio.Event()
        self.task = asyncio.create_task(self._hold())

    async def _hold(self):
        async with self.lock:
            self.holds = True
            try:
                await self._done.wait()
            finally:
                self.holds = False

    async def leave(self):
        self._done.set()
        await self.task
        await asyncio.sleep(0.2)  # less than a poll, so the next holders must have been notified


async def ask(node, **options):
    holder = Holder(node, **options)
    await asyncio.sleep(0.2)
    return holder


async def test_readers_and_writers_hold_the_lock_in_the_order_of_their_requests():
    async with SimCluster(3) as sim:
        requests = [await ask(sim[name], shared=kind == "r") for name, kind in zip("abcabca", "rrwrrwr", strict=True)]
        for expected in ([0, 1], [1], [2], [3, 4], [4], [5], [6]):
            assert [place for place, request in enumerate(requests) if request.holds] == expected
            await requests[expected[0]].leave()
        assert await sim["a"].locks.state("index") == "free"


async def test_a_writer_that_gives_up_lets_in_the_readers_behind_it():
    async with SimCluster(3) as sim:
        first, writer = await ask(sim["a"], shared=True), await ask(sim["b"], timeout=2)
        with pytest.raises(LockTimeout, match=r"held by a \(reading\)"):
            await sim["c"].lock("index", shared=True, timeout=0).enter()
        second = await ask(sim["c"], shared=True)
        assert not second.holds
        with pytest.raises(LockTimeout):
            await writer.task
        await asyncio.sleep(0.1)
        assert (first.holds, second.holds) == (True, True)
        await first.leave()
        await second.leave()


async def test_only_writers_fence():
    async with SimCluster(1) as sim:
        node, fence = sim["a"], Fence()
        async with node.lock("index") as before:
            token = before.token
        async with node.lock("index", shared=True) as reader:
            reader.check()
            assert repr(reader) == "<Lock 'index' shared>"
            with pytest.raises(UsageError, match="only writers"):
                fence(reader)
            with pytest.raises(UsageError, match="only writers"):
                await node.store("s").put("key", 1, fence=reader)
        async with node.lock("index") as after:
            assert after.token > token


async def test_invalid_uses_of_a_read_lock_are_refused():
    async with SimCluster(2) as sim:
        a, b = sim.running
        with pytest.raises(ConfigError, match="shared"):
            a.lock("index", shared="yes")
        async with a.lock("index", shared=True):
            for shared in (True, False):
                with pytest.raises(UsageError, match="already holds"):
                    await a.lock("index", shared=shared).enter()
            with pytest.raises(ConfigError, match="in use"):
                await b.semaphore("index", 3).enter()
        async with a.semaphore("index", 3):
            with pytest.raises(ConfigError, match="in use"):
                await b.lock("index", shared=True).enter()


async def test_an_operator_sees_and_frees_all_readers():
    async with SimCluster(3) as sim:
        readers = [await ask(sim[name], shared=True) for name in "aab"]
        writer = await ask(sim["c"])
        [listed] = await sim["c"].locks.list()
        assert [request.get("shared") for request in listed["holders"] + listed["queue"]] == [True, True, True, None]
        shown = show_locks({"at": 0.0, "locks": [listed], "more": False, "freed": None, "was": None, "admitted": None})
        assert shown.count("(reader)") == 3
        assert await sim["c"].locks.free("index") == 3
        await asyncio.sleep(1)
        assert [type(reader.task.exception()) for reader in readers] == [LockLost] * 3
        assert writer.holds
        await writer.leave()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("shared", [True, False])
async def test_a_holder_that_fails_has_lost_the_lock_before_the_other_kind_gets_it(fault, shared):
    async with SimCluster(3) as sim:
        holder = await ask(sim["a"], shared=shared)
        FAULTS[fault](sim)
        async with sim["b"].lock("index", shared=not shared, timeout=30):
            assert isinstance(holder.task.exception(), LockLost)


async def test_a_client_keeps_its_read_lock_during_a_deploy():
    async with SimCluster(3) as sim:
        async with connect([sim.address("a")], cookie=COOKIE, network=sim.world.network("client")) as client:
            reader = await ask(client, shared=True)
            for name in "abc":
                await sim.stop(name)
                await sim.start(name)
                await asyncio.sleep(3)
                with pytest.raises(LockTimeout):
                    await sim[name].lock("index", timeout=1).enter()
            await reader.leave()
        async with sim["a"].lock("index", timeout=0):
            pass


@pytest.mark.parametrize("dead", [1, 4])
async def test_dead_readers_do_not_fill_a_lock_that_has_no_writers(dead, monkeypatch):
    for module in ("record", "client"):
        monkeypatch.setattr(f"clusterkit.services.locks.{module}.MAX_ENTRIES", 4)
    async with SimCluster(3) as sim:
        readers = [await ask(sim["a"], shared=True) for _ in range(dead)]
        sim.crash("a")
        for _ in range(40):
            with suppress(LockQueueFull):
                async with sim["b"].lock("index", shared=True):
                    pass
            await asyncio.sleep(1)
        assert await sim["b"].locks.state("index") == "free"
        assert all(isinstance(reader.task.exception(), LockLost) for reader in readers)


def is_held(lock):
    try:
        lock.check()
    except LockLost:
        return False
    return True


@pytest.mark.half_long
@pytest.mark.parametrize("config", [Config(voters=["a", "b", "c"]), None, Config(etcd="http://10.0.0.9:2379")])
async def test_a_writer_is_always_alone_under_kills_splits_and_deploys(config):
    chance, inside, overlaps, tokens, crowds = rng("readers"), {}, [], [], []

    async def use(name):
        while True:
            shared = chance.random() < 0.7
            with suppress(ClusterError, LookupError):  # the node is not running
                async with sim[name].lock("index", shared=shared, timeout=chance.choice([0, 1, None])) as lock:
                    others = [other for held, other in inside.items() if is_held(held)]
                    overlaps.extend(name for other in others if not (other and shared))
                    crowds.append(len(others))
                    tokens.extend([] if shared else [lock.token])
                    inside[lock] = shared
                    try:
                        await asyncio.sleep(chance.uniform(0, 2))
                    finally:
                        del inside[lock]
            await asyncio.sleep(chance.uniform(0.1, 1))

    async with SimCluster(3, config=config) as sim:
        users = [asyncio.create_task(use(name)) for name in "aabbcc"]
        for fault in chance.sample(["kill", "split", "deploy"], 3):
            await asyncio.sleep(8)
            name = chance.choice("abc")
            if fault == "split":
                sim.partition(name, set("abc") - {name})
                await asyncio.sleep(14)
                sim.heal()
            else:
                await sim.stop(name) if fault == "deploy" else sim.crash(name)
                await sim.start(name)
        began, written = now(), len(tokens)
        while len(tokens) < written + 2:
            assert now() < began + 120
            await asyncio.sleep(1)
        for user in users:
            user.cancel()
        await asyncio.wait(users)
    assert all(user.cancelled() for user in users)
    assert overlaps == []
    assert tokens == sorted(set(tokens))
    assert max(crowds) >= 2
