"""A small value that repeats its own parts may be too large to be ever walked. Every path refuses it without a walk."""

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel
from typing_extensions import TypeAliasType

from clusterkit import (
    CacheGroup,
    CallTimeout,
    GenServer,
    JobFailed,
    LoadFailed,
    MessageTooLarge,
    NotSaved,
    UnsupportedPayload,
    alarm,
    call,
    cast,
    current_job,
    job,
    message,
    register_type,
)
from clusterkit.core.values.payload import MAX_DEPTH, decode, encode
from clusterkit.core.values.signatures import function_signature
from clusterkit.testing import SimCluster
from tests.simulation.client.test_clients import client_of
from tests.support.carts import actor_ring, key_owned_by

pytestmark = pytest.mark.simulation(seed=1)
Nested = TypeAliasType("Nested", "int | list[Nested]")


@dataclass(repr=False)
class Pair:
    left: "Pair | None"
    right: "Pair | None"
    name: str = ""


@message
@dataclass(repr=False)
class Fork:
    branches: "list[Fork]"


class Model(BaseModel):
    parts: "list[Model]"


class Rows(list):
    """A subclass, which does not take the fast path of plain values."""


def repeated(step, value, times=40):
    for _ in range(times):
        value = step(value)
    return value


def containing_itself():
    value = Rows()
    value += [value, value]
    return value


SHAPES = {
    "lists": (Any, lambda: repeated(lambda part: [part, part], [0])),
    "fibonacci": (Any, lambda: repeated(lambda part: [part, part[0]], [[]], 55)),
    "tuples": (Any, lambda: repeated(lambda part: (part, part), ())),
    "dicts": (Any, lambda: repeated(lambda part: {"a": part, "b": part, "c": 0}, {})),
    "subclass": (Any, lambda: repeated(lambda part: Rows([part, part]), [])),
    "wide": (list[list[list[list[int]]]], lambda: repeated(lambda part: [part] * 1_000, 0, 4)),
    "alias": (Nested, lambda: repeated(lambda part: [part, part], 0)),
    "dataclass": (Pair, lambda: repeated(lambda part: Pair(part, part), None, 30)),
    "message": (Any, lambda: repeated(lambda part: Fork([part, part]), Fork([]), 30)),
    "model": (Model, lambda: repeated(lambda part: Model(parts=[part, part]), Model(parts=[]), 30)),
    "itself": (Any, containing_itself),
    "itself under an alias": (Nested, containing_itself),
}
shapes = pytest.mark.parametrize("shape", SHAPES)


@contextmanager
def refused(*errors):
    with pytest.raises(errors or (MessageTooLarge, UnsupportedPayload), match=r"at least|nested deeper"):
        yield


def holder_of(shape):
    kind, make = SHAPES[shape]

    class Holder(GenServer):
        kept: kind | None = None
        changes: int = 0

        @call
        async def put(self, given: kind) -> None:
            pass

        @cast
        async def drop(self, given: kind) -> None:
            pass

        @call
        async def get(self) -> kind:
            return make()

        @call
        async def items(self):
            yield make()

        @call
        async def fail(self, *, as_argument: bool = False) -> None:
            error = ValueError(make() if as_argument else "invalid")
            error.value, error.code = make(), 7
            raise error

        @call
        async def keep(self) -> None:
            self.kept = make()

        @call
        async def change(self) -> int:
            self.changes += 1
            return self.changes

        @call
        async def begin(self) -> None:
            self.set_alarm(self.work, delay=0)

        @alarm
        async def work(self) -> None:
            self.kept = make()
            await asyncio.sleep(10)
            self.kept = None

    return Holder


@shapes
async def test_messages(shape):
    holder, make = holder_of(shape), SHAPES[shape][1]
    async with SimCluster(["a", "b"], app=lambda node: node.start(holder(), name="holder")) as sim:
        await sim.settle()
        async with client_of(sim, "a") as client:
            for ref in (sender.ref(holder, "holder", on=on) for sender in (sim["a"], client) for on in "ab"):
                for send in (ref.proxy.put, ref.proxy.drop, ref.send, lambda part, ref=ref: ref.proxy.put(given=part)):
                    with refused():
                        await send(make())
                with refused():
                    await ref.proxy.get()
                with refused():
                    async with ref.stream(holder.items) as items:
                        await anext(items)


@shapes
async def test_errors(shape):
    holder = holder_of(shape)
    async with SimCluster(["a", "b"], app=lambda node: node.start(holder(), name="holder")) as sim:
        ref = sim["a"].ref(holder, "holder", on="b")
        with pytest.raises(ValueError, match="invalid") as caught:
            await ref.proxy.fail()
        assert (caught.value.code, hasattr(caught.value, "value")) == (7, False)
        with pytest.raises(ValueError if "itself" in shape else MessageTooLarge):
            await ref.proxy.fail(as_argument=True)


@shapes
async def test_actors_by_key(shape):
    holder = holder_of(shape)
    async with actor_ring(holder, "ab") as sim:
        holders = sim["a"].actors(holder)
        for owner in "ab":
            actor = holders[key_owned_by(holders, owner)]
            with refused():
                await actor.put(SHAPES[shape][1]())
            with refused():
                await actor.get()
            with refused(NotSaved):
                await actor.keep()
            await actor.begin()
            await asyncio.sleep(1)
            with suppress(CallTimeout, NotSaved):  # the state is compared while the alarm holds the value
                await actor.change()
            await asyncio.sleep(20)
            assert await actor.change()


@shapes
async def test_stores_caches_and_topics(shape):
    kind, make = SHAPES[shape]

    async def load(_key):
        return make()

    async with SimCluster(["a"]) as sim:
        for number, options in enumerate([{}] if kind in (Any, Nested) else [{}, {"type": kind}]):
            store = sim["a"].store(f"trees{number}", **options)
            with refused():
                await store.put("key", make())
            with refused():
                await store.update("key", lambda _: make())
            with refused():
                await sim["a"].topic(f"trees{number}", **options).publish(make())
            with refused(LoadFailed):
                await CacheGroup(sim["a"], f"trees{number}", load, **options).get("key")


@shapes
async def test_jobs(shape):
    kind, make = SHAPES[shape]

    async def step() -> kind:
        return make()

    @job(retries=0)
    async def take(given: kind) -> None:
        pass

    @job(retries=0)
    async def give(way: str) -> kind:
        if way == "step":
            await current_job().step("make", step)
        return make()

    async with SimCluster(["a"]) as sim:
        jobs = sim["a"].jobs
        with refused(MessageTooLarge, UnsupportedPayload, TypeError):
            await jobs.enqueue(take, make())
        jobs.work(give)
        for way in ("step", "result"):
            with refused(JobFailed):
                await (await jobs.enqueue(give, way)).result()


async def test_shared_parts_within_the_limits_arrive():
    def take(pairs: list[Pair]): ...

    row = {"cells": list(range(300))}
    for value in ([row] * 1_000, repeated(lambda part: [part, part], [0], 12), [Fork([])] * 10_000):
        assert decode(encode(value, maximum=1 << 20)) == value
    codec, pairs = function_signature(take).arguments, [Pair(None, None, "shared")] * 10_000
    assert decode(encode([pairs], "args", codec, maximum=1 << 20), "args", codec) == [pairs]


async def test_a_shared_part_is_too_deep_where_it_occurs_again():
    part = repeated(lambda inner: [inner], list(range(300)), 10)
    with pytest.raises(UnsupportedPayload, match="nested deeper"):
        encode([part, repeated(lambda inner: [inner], part, MAX_DEPTH - 5)])


async def test_a_registered_class_is_measured_by_what_it_packs():
    @dataclass
    class Graph:
        root: Any

    def take(graph: Graph): ...

    register_type(Graph, pack=lambda graph: "x" * len(graph.root), unpack=Graph)
    codec = function_signature(take).arguments
    assert encode([Graph(SHAPES["lists"][1]())], "args", codec, maximum=1_000)
    with pytest.raises(MessageTooLarge, match="args: at least"):
        encode([Graph(range(2 << 20))], "args", codec, maximum=1_000)
