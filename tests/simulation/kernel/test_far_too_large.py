"""Text or bytes far above a limit is refused on every path before it is copied, since a copy may not fit in memory."""

import asyncio
import tracemalloc
from contextlib import contextmanager
from dataclasses import dataclass
from inspect import isawaitable
from typing import Any

import pytest

from clusterkit import (
    ArgumentError,
    CacheGroup,
    Config,
    ConfigError,
    GenServer,
    JobFailed,
    LoadFailed,
    MessageTooLarge,
    NotSaved,
    UsageError,
    alarm,
    call,
    cast,
    current_job,
    job,
    message,
)
from clusterkit.testing import SimCluster
from tests.simulation.client.test_clients import client_of
from tests.support.carts import actor_ring, key_owned_by

pytestmark = pytest.mark.simulation(seed=1)
SIZE = 32 << 20
CONFIG = Config(value_limit=4 << 20)


@message
@dataclass
class Letter:
    text: str


VALUES = {
    "text": lambda: "x" * SIZE,
    "nested bytes": lambda: {"files": [bytes(SIZE)]},
    "many texts": lambda: ["x" * (SIZE // 1_000)] * 1_000,
    "bytearray": lambda: [bytearray(SIZE)],
    "message": lambda: Letter("x" * SIZE),
}


@pytest.fixture(params=VALUES)
def value(request):
    return VALUES[request.param]()


@contextmanager
def no_copy():
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < SIZE // 2
    finally:
        tracemalloc.stop()


@contextmanager
def refused_without_a_copy(error=MessageTooLarge):
    with no_copy(), pytest.raises(error, match="at least") as caught:
        yield caught


def sink_of(value):
    class Sink(GenServer):
        @call
        async def put(self, given: Any) -> None:
            pass

        @cast
        async def drop(self, given: Any) -> None:
            pass

        @call
        async def get(self) -> Any:
            return value

        @call
        async def items(self):
            yield value

    return Sink


async def test_messages_of_nodes_and_clients(value):
    sink = sink_of(value)
    async with SimCluster(["a", "b"], config=CONFIG) as sim:
        await sim["b"].start(sink(), name="sink")
        keyed, _ = (sim[name].actors(sink, name="sinks") for name in "ab")
        await sim.settle(strict=True)
        key = next(key for key in map(str, range(100)) if keyed.owner(key).name == "b")
        ref = sim["a"].ref(sink, "sink", on="b")
        async with client_of(sim, "a") as client:
            for sender in (ref.proxy, keyed[key], client.ref(sink, "sink", on="b").proxy):
                for send in (sender.put, sender.drop, lambda given, sender=sender: sender.put(given=given)):
                    with refused_without_a_copy() as caught:
                        await send(value)
                    assert caught.value.executed == "no"
            for send in (ref.send, client.ref(sink, "sink", on="b").send, client.topic("news").publish):
                with refused_without_a_copy():
                    await send(value)
        with refused_without_a_copy():
            await ref.proxy.get()
        with refused_without_a_copy():
            async with ref.stream(sink.items) as items:
                await anext(items)
        await ref.proxy.put("small")


def keeper_of(value):
    class Keeper(GenServer):
        kept: Any = None
        changes: int

        @call
        async def keep(self, *, delete: bool = False) -> None:
            self.kept = value
            if delete:
                self.delete_state()

        @call
        async def change(self, *, tell: bool = False) -> Any:
            self.changes += 1
            return value if tell else self.changes

        @call
        async def hand_on(self) -> None:
            self.enqueue_after_save("take", value)

        @call
        async def begin(self) -> None:
            self.set_alarm(self.work, delay=0)

        @alarm
        async def work(self) -> None:
            self.kept = value
            await asyncio.sleep(10)
            self.kept = None

        @call
        async def keep_later(self, way: str) -> None:
            if way == "alarm":
                self.set_alarm(self.keep_for_good, delay=0.1)
            else:
                self.create_task(self.keep_in_task())

        @alarm
        async def keep_for_good(self) -> None:
            self.kept = value

        async def keep_in_task(self) -> None:
            await asyncio.sleep(0.1)
            self.kept = value
            await asyncio.sleep(1)

        @call(concurrent=True)
        async def is_working(self) -> bool:
            return self.kept is not None

    return Keeper


@pytest.mark.parametrize("kind", ["text", "nested bytes", "bytearray", "message"])
async def test_the_state_of_an_actor_by_key(kind):
    keeper = keeper_of(VALUES[kind]())
    async with actor_ring(keeper, "a") as sim:
        ada = sim["a"].actors(keeper)["ada"]
        await ada.change()
        with refused_without_a_copy(NotSaved) as caught:
            await ada.keep()
        assert (caught.value.reason, await ada.change()) == ("invalid", 2)


@pytest.mark.parametrize("way", ["alarm", "task"])
async def test_a_state_that_an_alarm_or_a_task_has_changed(way, caplog):
    keeper = keeper_of("x" * SIZE)
    async with actor_ring(keeper, "a", alarm_attempts=1) as sim:
        ada = sim["a"].actors(keeper)["ada"]
        with no_copy():
            await ada.keep_later(way)
            await asyncio.sleep(2)
        assert "at least" in caplog.text


async def test_a_state_that_is_not_going_to_be_saved_may_have_any_size():
    keeper = keeper_of("x" * (3 << 20))
    async with actor_ring(keeper, "a") as sim:
        ada = sim["a"].actors(keeper)["ada"]
        await ada.begin()
        await asyncio.sleep(1)
        assert await asyncio.wait_for(ada.is_working(), 1)
        await asyncio.sleep(10)
        await ada.change()
        await ada.keep(delete=True)
        assert await ada.change() == 1


async def test_replies_and_jobs_that_wait_for_a_save(value):
    keeper = keeper_of(value)
    async with actor_ring(keeper, "ab", CONFIG) as sim:
        keepers = sim["a"].actors(keeper)
        remote = keepers[key_owned_by(keepers, "b")]
        with refused_without_a_copy():
            await remote.change(tell=True)
        assert await remote.change() == 2
        with refused_without_a_copy():
            await remote.hand_on()


async def test_stores_caches_and_topics(value):
    async with SimCluster(["a"], config=CONFIG) as sim:
        with refused_without_a_copy():
            await sim["a"].store("files").put("key", value)
        with refused_without_a_copy():
            await sim["a"].topic("news").publish(value)

        async def load(_key):
            return value

        with refused_without_a_copy(LoadFailed):
            await CacheGroup(sim["a"], "files", load).get("key")


async def test_jobs(value):
    async def make():
        return value

    @job(retries=0)
    async def take(given: Any) -> None:
        pass

    @job(retries=0)
    async def give(way: str) -> Any:
        if way == "step":
            await current_job().step("make", make)
        elif way == "child":
            await current_job().call("take", take, value)
        return value

    async with SimCluster(["a"], config=CONFIG) as sim:
        jobs = sim["a"].jobs
        with refused_without_a_copy():
            await jobs.enqueue(take, value)
        handle = await jobs.enqueue(take, "small")
        with refused_without_a_copy():
            await handle.send("name", value)
        jobs.work(take, give)
        for way in ("step", "child", "result"):
            with refused_without_a_copy(JobFailed):
                await (await jobs.enqueue(give, way)).result()


@pytest.mark.parametrize("unit", ["x", "é", b"x"])
async def test_keys_names_and_metadata(unit):
    async def load(_key):
        return 1

    long, sink, is_text = unit * SIZE, sink_of(None), isinstance(unit, str)
    async with SimCluster(["a"]) as sim:
        node = sim["a"]
        store, cache, sinks = node.store("files"), CacheGroup(node, "files", load), node.actors(sink, name="sinks")
        jobs = node.jobs
        refusals = [
            (ConfigError, lambda: node.store(long)),
            (ConfigError, lambda: store.put(long, 1)),
            (ConfigError, lambda: store.get_many([long])),
            (ConfigError, lambda: CacheGroup(node, long, load)),
            (ConfigError, lambda: cache.get(long)),
            (ConfigError, lambda: jobs.enqueue(long)),
            (ConfigError, lambda: jobs.enqueue("take", id=long)),
            (ConfigError, lambda: jobs.submit("take", queue=long)),
            (ConfigError, lambda: node.topic(long)),
            (ArgumentError, lambda: node.topic("news").subscribe(name=long)),
            (ConfigError, lambda: node.start(sink(), name=long)),
            (ConfigError, lambda: node.actors(sink, name=long)),
            (ConfigError, lambda: sinks[long]),
            (ConfigError, lambda: node.lock(long)),
            (UsageError, lambda: node.ring.announce("notes", [long])),
            (UsageError if is_text else ConfigError, lambda: node.ring.announce(long, 1)),
            (ConfigError, lambda: node.services.register("sink", long)),
            (UsageError, lambda: node.services.register("sink", "files", meta={"notes": long})),
        ]
        if not is_text:  # text of any length is a valid unique key
            refusals.append((TypeError, lambda: jobs.submit("take", unique_key=long)))
        for error, attempt in refusals:
            with no_copy(), pytest.raises(error) as caught:
                if isawaitable(result := attempt()):
                    await result
            assert caught.type is error
            assert len(str(caught.value)) < 300
