"""Clients in a simulated cluster: messages, fail-over, and what a slow or dead client costs a member."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from decimal import Decimal

import pytest

from clusterkit import (
    AuthFailed,
    CallTimeout,
    ConfigError,
    GenServer,
    KeyPut,
    Lagged,
    LinkFull,
    LockLost,
    MessageTooLarge,
    NodeDown,
    NoQuorum,
    NoSuchMethod,
    NoSuchServer,
    ProtocolError,
    Resynced,
    Sent,
    SubscriberTooSlow,
    Synced,
    UnsupportedPayload,
    UsageError,
    VersionMismatch,
    call,
    cast,
    connect,
    deadline,
    message,
)
from clusterkit.core.kernel.inbound import GATEWAY
from clusterkit.core.values import message_types, opening
from clusterkit.core.wire.proof import Role
from clusterkit.node.client import streams
from clusterkit.runtime import now, rng
from clusterkit.testing.machine import Machine
from clusterkit.testing.sim_cluster import COOKIE
from tests.support.carts import Cart, actor_ring, key_owned_by

pytestmark = pytest.mark.simulation


class Till(GenServer):
    def __init__(self):
        self.seen = []

    @call
    async def double(self, price: Decimal, *, times: int = 2) -> Decimal:
        return times * price

    @call
    async def slowly(self, seconds: float) -> None:
        self.seen.append("slowly")
        await asyncio.sleep(seconds)

    @call(concurrent=True)
    async def zeros(self, size: int) -> bytes:
        return bytes(size)

    @call
    async def log(self) -> list[str]:
        return self.seen

    @cast
    async def note(self, text: str) -> None:
        self.seen.append(text)

    async def handle_info(self, info):
        self.seen.append(info)


@message
@dataclass
class Receipt:
    cents: int


def client_of(sim, *members, cookie=COOKIE):
    return connect([sim.address(name) for name in members or "a"], cookie=cookie, network=sim.world.network("script"))


@asynccontextmanager
async def shop_with_client(names="abc"):
    """A ring, and a client that is connected to its member a."""
    async with actor_ring(Cart, names) as sim, client_of(sim) as shop:
        yield sim, shop


def client_links(node):
    return [link for link in node.kernel.links if link.role is Role.CLIENT]


# -- actors


@pytest.mark.parametrize("on", [None, "a", "b"])
@pytest.mark.quick
async def test_messages_to_a_named_actor_keep_their_types_order_and_errors(on):
    async with shop_with_client() as (sim, shop):
        await sim[on or "a"].start(Till(), name="till")
        till = shop.ref(Till, "till", on=on)
        assert await till.call(Till.double, Decimal("1.10"), times=3) == Decimal("3.30")
        await till.proxy.note("cast")
        await till.send("info")
        assert await till.proxy.log() == ["cast", "info"]
        with pytest.raises(NoSuchMethod):
            await till.call("missing")
        with pytest.raises(UnsupportedPayload):
            await till.call(Till.double, object())
        with pytest.raises(MessageTooLarge) as too_large:
            await till.proxy.zeros(2 << 20)
        with pytest.raises(MessageTooLarge) as not_sent:
            await till.proxy.note("x" * (2 << 20))
        with pytest.raises(NoSuchServer) as nobody:
            await shop.ref(Till, "other", on=on).proxy.log()
        with pytest.raises(CallTimeout) as late, deadline(1):
            await till.proxy.slowly(3)
        assert [each.value.executed for each in (too_large, not_sent, nobody, late)] == ["maybe", "no", "no", "maybe"]


async def test_actors_by_key_need_no_class_on_the_connected_member():
    class Basket(Cart):
        pass

    async with shop_with_client() as (sim, shop):
        sim["b"].actors(Basket, name="basket")
        ada = shop.actors(Basket, name="basket")["ada"]
        for _ in range(3):
            await ada.drop_in("pear")
        assert (await ada.add("pear"), await shop.actors(Basket)["ada"].where()) == (4, "b")
        with pytest.raises(KeyError):
            await ada.add_and("raise")
        with pytest.raises(NoSuchServer):
            await shop.actors(Till)["ada"].log()
        with pytest.raises(UsageError):
            shop.actors(Cart).owner("ada")


async def test_more_requests_and_larger_replies_than_fit_at_once_wait():
    async with shop_with_client("a") as (sim, shop):
        await sim["a"].start(Till(), name="till")
        till = shop.ref(Till, "till").proxy
        assert set(await asyncio.gather(*(till.zeros(1) for _ in range(1_500)))) == {b"\0"}
        assert set(map(len, await asyncio.gather(*(till.zeros(1_000_000) for _ in range(40))))) == {1_000_000}


# -- topics


async def test_a_client_publishes_and_subscribes():
    async with shop_with_client() as (sim, shop):
        news = shop.topic("news", history=2)
        for number in range(3):
            news.publish_nowait(number)
        async with news.subscribe(limit=1) as mine, sim["b"].topic("new*").subscribe() as theirs:
            assert await news.publish("to the others", exclude=mine) == Sent(("b",), ())
            assert (await anext(theirs)).value == "to the others"
            await sim["b"].topic("news").publish("to all")
            assert [(await anext(mine)).value for _ in range(3)] == [1, 2, "to all"]
            with pytest.raises(UsageError):
                await news.publish("?", exclude=theirs)
        await asyncio.sleep(1)
        assert sim["b"].topic("news").subscribers() == []


async def test_a_member_passes_on_a_value_whose_class_it_lacks(monkeypatch):
    def find_type(name):
        is_client = asyncio.current_task().get_name().startswith("client-")
        return message_types.find_type(name) if is_client else None

    monkeypatch.setattr(opening, "find_type", find_type)
    async with shop_with_client("a") as (_, shop), shop.topic("sales").subscribe() as sales:
        await shop.topic("sales").publish(Receipt(30))
        assert (await anext(sales)).value == Receipt(30)


async def test_a_client_subscription_applies_its_limit_and_overflow_policy():
    async with shop_with_client() as (sim, shop), AsyncExitStack() as stack:
        oldest = await stack.enter_async_context(shop.topic("news").subscribe(limit=2))
        strict = await stack.enter_async_context(shop.topic("news").subscribe(limit=2, overflow="disconnect"))
        for number in range(5):
            await sim["b"].topic("news").publish(number)
        await asyncio.sleep(1)
        assert (await anext(oldest), (await anext(oldest)).value) == (Lagged(3), 3)
        with pytest.raises(SubscriberTooSlow):
            [message async for message in strict]


async def test_closing_sends_what_is_queued_and_ends_readers():
    async with actor_ring(Cart) as sim, sim["b"].topic("news").subscribe() as theirs:
        async with client_of(sim) as shop:
            mine, changes = (
                await shop.topic("other").subscribe().__aenter__(),
                await shop.store("s").watch().__aenter__(),
            )
            assert await anext(changes) == Synced()
            for number in range(500):
                shop.topic("news").publish_nowait(number)
        assert [(await anext(theirs)).value for _ in range(500)] == list(range(500))
        assert [item async for item in mine] == [item async for item in changes] == []
        with pytest.raises(UsageError):
            await shop.store("s").get("key")
        await asyncio.sleep(1)
        assert client_links(sim["a"]) == []


# -- fail-over


async def lose(sim, name, how):
    if how == "stop":
        await sim.stop(name)
    else:
        sim.crash(name, reset=how == "kill")


@pytest.mark.parametrize("how", ["stop", "kill", "power failure"])
async def test_locks_subscriptions_and_watches_continue_on_another_member(how):
    async with shop_with_client() as (sim, shop):
        await shop.store("prices").put("pear", 30)
        async with shop.topic("news").subscribe() as news, shop.store("prices").watch() as prices:
            assert [type(await anext(prices)) for _ in range(2)] == [KeyPut, Synced]
            async with shop.lock("report") as lock:
                await lose(sim, "a", how)
                await asyncio.sleep(30)
                lock.check()
            assert shop.member.name != "a"
            await sim["b"].topic("news").publish("after")
            assert (await anext(news), (await anext(news)).value) == (Lagged(0), "after")
            assert [type(await anext(prices)) for _ in range(3)] == [Resynced, KeyPut, Synced]


async def test_a_call_is_not_repeated_when_its_member_dies():
    async with shop_with_client() as (sim, shop):
        await sim["b"].start(till := Till(), name="till")
        slow = asyncio.create_task(shop.ref(Till, "till", on="b").proxy.slowly(2))
        await asyncio.sleep(1)
        sim.crash("a", reset=True)
        with pytest.raises(NodeDown) as lost:
            await slow
        assert lost.value.executed == "maybe"
        assert await shop.ref(Till, "till", on="b").proxy.log() == till.seen == ["slowly"]


async def test_a_member_that_stops_fails_no_request():
    async with shop_with_client() as (sim, shop):
        ada = shop.actors(Cart)[key_owned_by(sim["b"].actors(Cart), "b")]
        stopping = asyncio.create_task(sim.stop("a"))
        assert [await ada.add("pear", 0.05) for _ in range(40)] == list(range(1, 41))
        await stopping


@pytest.mark.half_long
@pytest.mark.parametrize("delay", [0.0005, 0.0015, 0.0025, 0.0035, 0.0045, 0.0055, 0.0065, 0.0075, 0.0085])
@pytest.mark.parametrize("how", ["kill", "power failure"])
async def test_an_increment_counts_once_wherever_its_member_dies(how, delay):
    async with shop_with_client() as (sim, shop):
        store, key, retry = shop.store("sold"), f"key-{rng('key').randrange(1_000)}", None
        assert await store.increment(key) == 1
        asyncio.get_running_loop().call_later(delay, lambda: sim.crash("a", reset=how == "kill"))
        for _ in range(5):
            try:
                assert await store.increment(key, retry=retry) == 2
                break
            except NoQuorum as error:
                retry = error
        await asyncio.sleep(10)
        assert await store.get(key) == 2


async def test_a_client_waits_for_a_restart_and_says_when_nothing_was_sent():
    async with shop_with_client("a") as (sim, shop), shop.topic("news").subscribe() as news:
        sim.crash("a", reset=True)
        await asyncio.sleep(1)
        with pytest.raises(NoQuorum) as write:
            await shop.store("prices").put("pear", 30)
        with pytest.raises(NodeDown) as publish:
            await shop.topic("news").publish("lost")
        assert (write.value.executed, publish.value.executed) == ("no", "no")
        with pytest.raises(LinkFull):
            [shop.topic("news").publish_nowait(bytes(1_000_000)) for _ in range(20)]
        await asyncio.sleep(10)
        writing = asyncio.create_task(shop.store("prices").put("pear", 30))
        await sim.start("a")
        await writing
        assert await anext(news) == Lagged(0)


async def test_a_client_leaves_a_member_that_is_cut_off():
    async with shop_with_client() as (sim, shop):
        await shop.store("prices").put("pear", 30)
        sim.partition("a", ["b", "c"])
        with suppress(NoQuorum):
            await shop.store("prices").get("pear")
        assert await shop.store("prices").get("pear") == 30


async def test_a_client_that_is_cut_off_loses_its_lock_before_another_gets_it():
    async with shop_with_client() as (sim, shop):
        order = []

        async def wait():
            async with sim["b"].lock("report"):
                order.append("next")

        with pytest.raises(LockLost):
            async with shop.lock("report"):
                waiting = asyncio.create_task(wait())
                sim.partition("script", ["a", "b", "c"])
                await asyncio.sleep(60)
        order.append("lost")
        await waiting
        assert order == ["lost", "next"]


async def test_clients_hand_over_a_lock_without_waiting_for_the_next_poll():
    async with actor_ring(Cart) as sim:

        async def work(member):
            async with client_of(sim, member) as shop:
                for _ in range(10):
                    async with shop.lock("counter"):
                        await shop.store("s").put("n", await shop.store("s").get("n", 0) + 1)

        began = now()
        await asyncio.gather(*map(work, "abc"))
        assert await sim["a"].store("s").get("n") == 30
        assert now() - began < 5  # virtual seconds; 15 with a look twice a second


# -- connecting


async def test_connecting_names_the_cause_of_a_failure():
    async with actor_ring(Cart) as sim:
        sim.crash("c", reset=True)
        del sim["a"].kernel.inbound.handlers[GATEWAY]
        with pytest.raises(NodeDown, match=sim.address("c")):
            await client_of(sim, "c")
        with pytest.raises(AuthFailed):
            await client_of(sim, "c", "b", cookie="another cookie altogether")
        with pytest.raises(VersionMismatch, match="upgrade"):
            await client_of(sim, "a", "c")
        async with client_of(sim, "a", "c", "b") as shop:
            assert shop.member.name == "b"


async def test_a_client_refuses_a_member_whose_greeting_is_too_short(monkeypatch):
    monkeypatch.setattr(
        "clusterkit.node.client.operations.HelloReply", lambda *fields: fields[:6]
    )  # without `takes_waits`
    async with actor_ring(Cart) as sim:
        with pytest.raises(VersionMismatch, match="upgrade all members"):
            await client_of(sim, "a", "b")


async def test_a_member_refuses_a_client_that_does_not_read_waits(monkeypatch):
    monkeypatch.setattr("clusterkit.node.client.connection.WITH_WAITS", None)
    async with actor_ring(Cart) as sim:
        with pytest.raises(VersionMismatch, match="upgrade this client"):
            await client_of(sim, "a", "b")


@pytest.mark.parametrize(
    ("target", "settings"),
    [
        ([], {}),
        (7022, {}),
        ("no spaces", {}),
        ("10.0.0.1:port", {}),
        ("10.0.0.1:7022", {"cookie": None}),
        ("10.0.0.1:7022", {"seeds": ["10.0.0.2"]}),
        ("shop", {"cookie": "short"}),
        ("shop", {"config": {"call_timeout": 1}}),
    ],
)
async def test_invalid_arguments_are_refused_before_connecting(target, settings):
    with pytest.raises(ConfigError):
        connect(target, **{"cookie": COOKIE, **settings})


# -- what a client costs


async def test_a_stopped_client_holds_little_memory_and_then_none(monkeypatch):
    monkeypatch.setattr(streams, "_MAX_QUEUED", 100_000)
    async with actor_ring(Cart, "ab") as sim:
        machine, subscribed, received = Machine("script", 0.0), asyncio.Event(), []

        async def script():
            async with client_of(sim) as shop, shop.topic("news").subscribe() as news:
                subscribed.set()
                async for item in news:
                    received.append(item)  # noqa: PERF401 - the test looks while it runs

        task = machine.spawn(script())
        await subscribed.wait()
        sim.loop.halt(machine)
        for number in range(200):
            await sim["b"].topic("news").publish([number, bytes(10_000)])
        assert sim["a"].topic.queued()[0] <= 10
        sim.loop.resume(machine)
        await asyncio.sleep(1)
        assert sum(item.missed if isinstance(item, Lagged) else 1 for item in received) == 200
        assert received[-1].value[0] == 199

        sim.loop.halt(machine)
        await asyncio.sleep(30)
        assert (sim["a"].topic.queued(), client_links(sim["a"])) == ([], [])
        assert [member.name for member in sim["b"].ring.members] == ["a", "b"]
        sim.loop.resume(machine)
        task.cancel()
        await asyncio.wait({task})


@pytest.mark.parametrize(
    ("operation", "arguments", "error"),
    [
        ("store.write", [["put", 768, "s\0key", None, None, None, b"id", None]], ProtocolError),
        ("store.write", [["put", 0, "s\0key", b"", None, None, b"id", None]], ConfigError),
        ("store.write", [["put", 768, "s\0key", b"", "soon", None, b"id", None]], ConfigError),
        ("store.write_many", [[["put", 768, "s\0key", None, None, None, b"id", None]]], ProtocolError),
        ("store.write_many", [[["put", 768, "s\0key", b"\5", None, None, b"id", None], 7]], ProtocolError),
        ("store.read_many", [b"\x91\x90", 100], ProtocolError),
        ("store.page", ["three"], ProtocolError),
        ("topic.publish", ["", 0, b"", None], ConfigError),
        ("unheard of", [], NoSuchMethod),
    ],
)
async def test_an_invalid_request_fails_alone(operation, arguments, error):
    async with shop_with_client("a") as (_, shop):
        with pytest.raises(error):
            await shop._parts.kernel.connector.request(operation, *arguments)
        assert await shop.store("s").increment("key") == 1


async def test_the_watches_of_a_client_are_limited(monkeypatch):
    monkeypatch.setattr(streams, "MAX_STREAMS", 1)
    async with shop_with_client("a") as (_, shop):
        async with shop.store("s").watch():
            with pytest.raises(UsageError):
                await shop.store("s").watch().__aenter__()
        await asyncio.sleep(1)
        async with shop.store("s").watch() as changes:
            assert await anext(changes) == Synced()
