"""Annotated fields start empty however an actor is started, and handlers must not be generators."""

import asyncio

import pytest

from clusterkit import Child, GenServer, Supervisor, alarm, call, cast, on
from clusterkit.core.actors.fields import fill_fields
from clusterkit.testing import SimCluster


class Cart(GenServer):
    items: list[str]

    async def init(self) -> None:
        self.items.append("bag")

    @call
    async def add(self, item: str) -> list[str]:
        self.items.append(item)
        return self.items


@pytest.mark.simulation
async def test_each_started_or_supervised_actor_has_its_own_empty_fields():
    class Shop(Supervisor):
        def children(self):
            return [Child(Cart, name="cart")]

    async with SimCluster(1) as sim:
        node = sim["a"]
        await node.start(Shop())
        for ref in (await node.start(Cart()), await node.start(Cart()), node.ref(Cart, "cart")):
            assert await ref.proxy.add("pear") == ["bag", "pear"]


def test_only_missing_plain_data_is_filled_in():
    class Mixed(Cart):
        count: int
        note: str | None
        given: int
        shared: list[str] = []  # noqa: RUF012 - shared on purpose
        queue: asyncio.Queue[int]
        _private: int

    actor = Mixed()
    actor.given = 5
    fill_fields(actor)
    assert vars(actor) == {"items": [], "count": 0, "note": None, "given": 5}


def test_a_class_that_computes_its_attributes_is_left_alone():
    class Delegating(Cart):
        def __getattr__(self, name):
            raise AssertionError(name)

    fill_fields(actor := Delegating())
    assert vars(actor) == {}


async def streams(self, data=None):
    yield data


def yields(self, data=None):
    yield data


GENERATORS = pytest.mark.parametrize(("method", "text"), [(streams, "an async generator"), (yields, "a generator")])


@GENERATORS
@pytest.mark.parametrize("decorator", [call, call(thread=True), cast, on("event"), alarm])
def test_a_generator_cannot_be_a_handler(decorator, method, text):
    if decorator is call and method is streams:
        decorator = call(thread=True)  # without a thread it streams its items
    with pytest.raises(TypeError, match=f"{method.__name__} is {text}"):
        decorator(method)


@GENERATORS
@pytest.mark.parametrize("name", ["add", "init", "handle_call", "handle_info"])
def test_a_generator_cannot_override_a_handler_or_callback(name, method, text):
    with pytest.raises(TypeError, match=f"{method.__name__} is {text}"):
        type("Streaming", (Cart,), {name: method})
