"""Text or bytes far above a limit is refused on every path before it is copied, since a copy may not fit in memory."""

import tracemalloc
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from clusterkit import (
    CacheGroup,
    Config,
    GenServer,
    JobFailed,
    LoadFailed,
    MessageTooLarge,
    call,
    cast,
    current_job,
    job,
    message,
)
from clusterkit.testing import SimCluster
from tests.simulation.client.test_clients import client_of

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
def refused_without_a_copy(error=MessageTooLarge):
    tracemalloc.start()
    try:
        with pytest.raises(error, match="at least") as caught:
            yield caught
        assert tracemalloc.get_traced_memory()[1] < SIZE // 2
    finally:
        tracemalloc.stop()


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
        await sim.settle()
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
