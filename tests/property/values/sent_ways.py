"""The ways on which a value can travel. Each one takes a `Trip`, and yields the values that have arrived.

Actors, loaders and jobs run on the node ``host``. Their other side is ``via``: another member, the host itself, or a
client. Whoever sends a value spoils it as soon as the library has taken it.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

from clusterkit import (
    NOREPLY,
    CacheGroup,
    GenServer,
    JobFailed,
    LoadFailed,
    NotSaved,
    Shard,
    UnsupportedPayload,
    call,
    cast,
    current_job,
    job,
)
from clusterkit.testing import SimCluster
from tests.property.values.sent_parts import RefusedError, spoil
from tests.property.values.sent_programs import Program
from tests.support.nodes import eventually

HOST, OTHER = "b", "a"
TABLES = count()
WAYS = defaultdict(list)
"""By capability."""


@dataclass
class Trip:
    program: Program
    sim: SimCluster
    via: Any
    name: str
    """No other trip in its cluster has this name."""
    sent: list[Any] = field(default_factory=list)
    received: list[Any] = field(default_factory=list)
    """What the handlers and jobs got. It is not sent back, because a second conversion could hide a fault."""

    def __post_init__(self):
        self.kind = self.program.evaluate(self.program.annotation)
        self.Server = server_class(self, self.kind)

    @property
    def host(self):
        return self.sim[HOST]

    @property
    def server(self):
        return self.via.ref(self.Server, self.name, on=self.host.id)

    def new(self):
        self.sent.append(self.program.evaluate(self.program.value))
        return self.sent[-1]

    def spoil(self):
        while self.sent:
            spoil(self.sent.pop())


def server_class(trip, kind):
    class Server(GenServer):
        @call
        async def take(self, value: kind) -> None:
            trip.received.append(value)

        @cast
        async def note(self, value: kind) -> None:
            trip.received.append(value)

        @call
        async def give(self) -> kind:
            return trip.new()

        @call
        async def deferred(self) -> kind:
            return self.defer(self.caller, asyncio.sleep(0.01, trip.new()))

        @call
        async def replied(self) -> kind:
            with suppress(UnsupportedPayload):  # the caller gets it too
                await self.reply(self.caller, trip.new())
            trip.spoil()
            return NOREPLY

        @call
        async def items(self) -> AsyncIterator[kind]:
            for _ in range(2):
                yield trip.new()
                trip.spoil()

        @call
        async def fail(self) -> None:
            raise RefusedError(trip.new())

    return Server


class Way(NamedTuple):
    travel: Callable[[Trip], AsyncIterator[Any]]
    root: str
    """What a refusal calls the whole value."""
    refusal: type[Exception]


def way(capability, root, refusal=UnsupportedPayload):
    def add(function):
        WAYS[capability].append(Way(function, root, refusal))
        return function

    return add


@way("messages", "args[0]")
async def argument(trip):
    await trip.server.call(trip.Server.take, trip.new())
    yield trip.received.pop()


@way("messages", "kwargs['value']")
async def keyword(trip):
    await trip.server.proxy.take(value=trip.new())
    yield trip.received.pop()


@way("messages", "args[0]")
async def cast_argument(trip):
    await trip.server.cast(trip.Server.note, trip.new())
    trip.spoil()
    await eventually(lambda: trip.received)
    yield trip.received.pop()


@way("messages", "reply")
async def reply(trip):
    yield await trip.server.proxy.give()


@way("messages", "reply")
async def deferred_reply(trip):
    yield await trip.server.proxy.deferred()


@way("messages", "reply")
async def early_reply(trip):
    yield await trip.server.proxy.replied()


@way("messages", "item")
async def stream_item(trip):
    async with trip.server.stream(trip.Server.items) as items:
        first, second = [item async for item in items]
    yield first
    yield second


@way("messages", "")
async def error_attribute(trip):
    try:
        await trip.server.proxy.fail()
    except RefusedError as error:
        yield error.detail


@way("messages", "value")
async def topic(trip):
    for publisher, subscriber in dict.fromkeys([(trip.via, trip.host), (trip.host, trip.via)]):
        async with subscriber.topic(trip.name, type=trip.kind).subscribe() as messages:
            await publisher.topic(trip.name, type=trip.kind).publish(trip.new())
            trip.spoil()
            yield await anext(messages.values())


@way("store", "value")
async def store_put_watch(trip):
    store = trip.via.store("values", type=trip.kind)
    async with store.watch(key=trip.name) as changes:
        await anext(changes)  # Synced
        await store.put(trip.name, trip.new())
        trip.spoil()
        yield (await anext(changes)).value
    yield await trip.host.store("values", type=trip.kind).get(trip.name)


@way("store", "value")
async def store_update(trip):
    store = trip.via.store("values", type=trip.kind)
    key = f"updated {trip.name}"
    await store.update(key, lambda _: trip.new())
    trip.spoil()
    yield await store.update(key, lambda old: old)
    yield await store.get(key)


@way("cache", "value", LoadFailed)
async def cache(trip):
    async def load(_):
        return trip.new()

    async with aclosing(CacheGroup(trip.host, trip.name, load, type=trip.kind)) as owner:
        if trip.via is not trip.host:  # a client has no cache, so the other member stands in
            async with aclosing(CacheGroup(trip.sim[OTHER], trip.name, None, owns=False, type=trip.kind)) as reader:
                await eventually(lambda: not reader.is_owner("key"))
                yield await reader.get("key")
        yield await owner.get("key")
        yield await owner.get("key")


async def run_job(trip, function, *args, **options):
    defined = job(name=f"{trip.name}-{function.__name__}", **{"retries": 0} | options)(function)
    trip.host.jobs.work(defined)
    handle = await trip.via.jobs.enqueue(defined, *args)
    trip.spoil()
    return await handle.result(60)


@way("jobs", "args[0]")
async def job_argument(trip):
    async def take(value: trip.kind) -> None:
        trip.received.append(value)

    await run_job(trip, take, trip.new())
    yield trip.received.pop()


@way("jobs", "result", JobFailed)
async def job_result(trip):
    async def give() -> trip.kind:
        return trip.new()

    yield await run_job(trip, give)


@way("jobs", "result", JobFailed)
async def step_result(trip):
    async def give() -> trip.kind:
        return trip.new()

    async def steps() -> None:
        trip.received.append(await current_job().step("give", give))
        if current_job().attempt == 1:
            raise ConnectionError("the next attempt reads the stored result")

    await run_job(trip, steps, retries=1, backoff=0.01)
    yield trip.received.pop()
    yield trip.received.pop()


def table(trip):
    """Open a table that the host runs, and return the handle of the other side."""

    class Table(Shard[trip.kind]):
        @call
        async def take(self, key: str, value: trip.kind) -> None:
            trip.received.append(value)

        @call
        async def give(self, key: str = "") -> trip.kind:
            return trip.new()

        @call
        async def keep(self, key: str) -> None:
            self.rows[key] = trip.new()

        @call
        async def show(self, key: str = "") -> None:
            trip.received.extend([self.rows["key"]] if "key" in self.rows else [])

    name = f"table{next(TABLES)}"
    trip.host.shards(Table, name)
    options = {"hold": False} if trip.via is trip.sim[OTHER] else {}
    return trip.via.shards(Table, name, **options)


@way("shards", "args[1]")
async def argument_of_a_shard(trip):
    await table(trip).proxy.take("key", trip.new())
    yield trip.received.pop()


@way("shards", "reply")
async def reply_of_a_shard(trip):
    handle = table(trip)
    yield await handle.proxy.give("key")
    yield (await handle.call_all("give"))[0]


@way("shards", "value")
async def row(trip):
    handle = table(trip)
    await handle.proxy.keep("key")
    trip.spoil()
    await handle.proxy.show("key")
    yield trip.received.pop()
    await handle.call_all("show")
    yield trip.received.pop()


def keyed(trip):
    """Return a new definition of the class ``Keyed``. The trips share its store, which takes long to create."""

    class Keyed(trip.Server):
        value: trip.kind = None
        values: list[trip.kind]

        @call
        async def keep(self) -> None:
            self.value = trip.new()
            self.values.append(trip.new())

        @call
        async def show(self) -> None:
            trip.received += [self.value, *self.values]

    Keyed.__qualname__ = "Keyed"
    globals()["Keyed"] = Keyed
    trip.host.actors(Keyed)
    return Keyed


def actors_via(trip, cls):
    return trip.via.actors(cls, hold=False) if trip.via is trip.sim[OTHER] else trip.via.actors(cls)


@way("by key", "args[0]")
async def argument_by_key(trip):
    await actors_via(trip, keyed(trip))[trip.name].take(trip.new())
    yield trip.received.pop()


@way("by key", "state['value']", NotSaved)
async def saved_state(trip):
    actors = actors_via(trip, keyed(trip))
    await actors[trip.name].keep()
    assert await actors.kill(trip.name)
    await actors[trip.name].show()
    yield trip.received.pop()
    yield trip.received.pop()


@way("restart", "state['value']", NotSaved)
async def saved_state_of_a_node(trip):
    await actors_via(trip, cls := keyed(trip))[trip.name].keep()
    await trip.sim.stop(HOST)
    await trip.sim.start(HOST)
    await trip.host.actors(cls)[trip.name].show()
    yield trip.received.pop()
    yield trip.received.pop()
