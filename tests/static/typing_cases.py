"""Cases for mypy --strict and pyright. This file is type-checked and never run.

Each ignored line is a mistake that both checkers must find, and its comment names the error. An unnecessary ignore is
itself an error, and test_typing.py also checks the file without the ignores.
"""

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true, reportUnusedFunction=false, reportUnusedClass=false
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Generic, Literal, TypeVar, assert_type

from clusterkit import (
    ActorInfo,
    ActorPool,
    CacheGroup,
    CallError,
    Child,
    ClusterClient,
    Config,
    Conflict,
    Down,
    From,
    GenServer,
    Item,
    KeyPut,
    Mailbox,
    Node,
    NodeDown,
    NodeId,
    NoReply,
    Processes,
    Ref,
    Replies,
    Services,
    Stop,
    Store,
    Supervisor,
    TimerFired,
    Timers,
    Topic,
    TopicMessage,
    TypedStore,
    alarm,
    call,
    cast,
    current_job,
    deadline,
    message,
    on,
    sync,
)
from clusterkit.contrib.celery import AsyncResult, Task, shared_task
from clusterkit.portal import PortalItem
from clusterkit.testing import isolated

T = TypeVar("T")


class Account(GenServer):
    mailbox = Mailbox(10, overflow="block")
    crash_on = (KeyError, OSError)
    trap_exit = True

    def __init__(self, balance: int) -> None:
        self.balance = balance

    @call
    async def withdraw(self, amount: int, *, note: str = "") -> int:
        self.balance -= amount + len(note)
        return self.balance

    @call(timeout=1.0)
    async def owner(self) -> str:
        return "ada"

    @call(concurrent=True, cancellable=True)
    async def audit(self) -> int:
        return self.defer(self.caller, self.counted())

    @call
    async def later(self) -> int:
        raise NoReply

    @call
    async def last(self) -> int:
        raise Stop("shutdown", reply=self.balance)

    @cast
    async def paid(self, text: str) -> None: ...

    @on("hello")
    def hello(self, data: str, frm: From) -> str:
        return f"{data} from {frm.peer}"

    @on("bye")
    async def bye(self, data: str) -> None: ...

    async def counted(self) -> int:
        return 1

    async def init(self) -> None:
        mine: Ref[Account] = self.ref
        self.link(mine)
        self.timer = self.every(60.0, "sweep")

    async def handle_info(self, info: object) -> None:
        match info:
            case TimerFired(tag="sweep"):
                self.cancel_timer(self.timer)
            case Down(ref=ref, reason=why):
                print(ref.name, why)
            case _:
                await super().handle_info(info)


class Savings(Account): ...


class Other(GenServer):
    @call
    async def foreign(self) -> int:
        return 1


class Plain(GenServer):
    """The callbacks may be plain functions."""

    def handle_call(self, request: Any, frm: From) -> int:
        return 1

    def handle_cast(self, request: str) -> None: ...

    def handle_info(self, info: object) -> None: ...

    def handle_continue(self, arg: object) -> None: ...


class Shelf(GenServer, Generic[T]):
    @call
    async def get(self, key: str) -> T:
        raise KeyError(key)


@message
@dataclass
class Price:
    sku: str
    cents: int


@message(name="shop.Offer")
@dataclass(frozen=True)
class Offer:
    price: Price


class App(Supervisor):
    strategy = "rest_for_one"
    intensity, period = 3, 5.0
    auto_shutdown = "any_significant"

    def children(self) -> Sequence[Child[GenServer]]:
        return [Child(partial(Account, 1), name="ada", restart="transient"), Child(Other)]


class Known(GenServer):
    """An actor knows the type of its node."""

    async def init(self) -> None:
        assert_type(self.node, Node)
        assert_type(self.node.services, Services)


class KnownSupervisor(Supervisor):
    async def init(self) -> None:
        assert_type(self.node, Node)


def supervisors_are_actors() -> list[GenServer]:
    return [App(), KnownSupervisor(), Account(1)]


async def good(node: Node) -> None:
    ref = await node.start(Account(1), name="ada")
    assert_type(ref, Ref[Account])
    assert_type(await ref.call(Account.withdraw, 3), int)
    assert_type(await ref.call(Account.withdraw, 3, note="x"), int)
    assert_type(await node.ref(Account, "ada", on="bar").call(Account.owner), str)
    assert_type(await ref.call(Account.audit), int)
    assert_type(ref.proxy, Account)
    assert_type(await ref.proxy.withdraw(5), int)
    assert_type(await ref.cast(Account.paid, "x"), None)
    assert_type(await ref.try_cast(Account.paid, "x"), bool)
    assert_type(await ref.call(Account.bye, "x"), None)
    await ref.call("hello", "x")
    assert_type(await ref.with_(timeout=1.0, retry=2).call(Account.owner), str)
    assert_type(Offer(Price("apple", 120)).price.cents, int)


async def refs(node: Node, savings: Ref[Savings]) -> None:
    wider: Ref[Account] = savings
    several: list[Ref[GenServer]] = [wider, savings]
    assert_type(await savings.call(Account.withdraw, 3), int)
    assert_type(node.whereis("ada"), Ref[GenServer] | None)
    assert_type(node.whereis("ada", Account), Ref[Account] | None)
    await node.stop(several[0], "shutdown", drain=False)
    async with isolated(Account(1)) as ref:
        assert_type(ref, Ref[Account])


async def generic(node: Node) -> None:
    ref = node.ref(Shelf[int], "shelf")
    assert_type(ref, Ref[Shelf[int]])
    assert_type(await ref.call(Shelf[int].get, "x"), int)
    assert_type(await ref.proxy.get("x"), int)


async def many(node: Node) -> None:
    assert_type(await node.multicall(node.ring.nodes, "ada", Account.withdraw, 3), Replies[int])
    assert_type(await node.multicall(["bar"], "ada", Account.owner), Replies[str])
    assert_type(await node.multicall(["bar"], "ada", "hello", "x"), Replies[Any])
    assert_type(await node.abcast(node.ring.nodes, "ada", Account.paid, "x"), Replies[None])
    assert_type(await node.abcast(["bar"], "ada", "bye", "x"), Replies[None])


async def bounded(node: Node, ref: Ref[Account]) -> int:
    async with node.monitor(ref) as down:
        assert_type(await down, Down)
    assert_type(node.inspect(), list[ActorInfo])
    node.telemetry.attach(
        "clusterkit.call.stop", lambda event, took, about: print(event, took["seconds"], about["server"])
    )
    with deadline(2.0):
        return await ref.call(Account.withdraw, 1)


async def children(app: App, ref: Ref[App]) -> None:
    assert_type(await app.start_child(Child(partial(Account, 1))), Ref[Account])
    assert_type(await ref.proxy.start_child(Child(Other, name="other")), Ref[Other])
    assert_type(await ref.call(App.start_child, Child(lambda: Account(1))), Ref[Account])


async def mistakes(ref: Ref[Account]) -> None:
    await ref.call(Account.withdraw, "3")  # type: ignore[call-overload]  # pyright: ignore  # wrong argument type
    await ref.call(Account.withdraw)  # type: ignore[call-overload]  # pyright: ignore  # missing argument
    _wrong: str = await ref.call(Account.withdraw, 3)  # type: ignore[call-overload]  # pyright: ignore  # wrong result type
    await ref.call(Other.foreign)  # type: ignore[call-overload]  # pyright: ignore  # another server's method
    await ref.proxy.withdraw("3")  # type: ignore[arg-type]  # pyright: ignore  # wrong argument on the proxy
    await ref.cast(Account.withdraw, 3)  # type: ignore[call-overload]  # pyright: ignore  # casting a method that returns
    await ref.try_cast(Account.paid, 3)  # type: ignore[call-overload]  # pyright: ignore  # wrong argument of try_cast
    await ref.proxy.unknown()  # type: ignore[attr-defined]  # pyright: ignore  # unknown method


async def mistakes_with_many(node: Node, ref: Ref[Account]) -> None:
    await node.multicall(["bar"], "ada", Account.withdraw, "3")  # type: ignore[call-overload]  # pyright: ignore  # wrong argument to many
    await node.abcast(["bar"], "ada", Account.withdraw, 3)  # type: ignore[call-overload]  # pyright: ignore  # casting to many what returns
    _narrower: Ref[Savings] = ref  # type: ignore[assignment]  # pyright: ignore  # a reference to less than is asked for


class Mistaken(GenServer):
    @call  # type: ignore[type-var]  # pyright: ignore  # a call that is no coroutine
    def plain(self) -> int:
        return 1

    @cast  # type: ignore[type-var]  # pyright: ignore  # a cast that returns
    async def answers(self) -> int:
        return 1

    @on("x")  # type: ignore[type-var]  # pyright: ignore  # an event without data
    async def nothing(self) -> None: ...

    @call
    async def deferred(self) -> str:
        return self.defer(self.caller, self.number())  # type: ignore[return-value]  # pyright: ignore  # deferred work of another type

    async def number(self) -> int:
        return 1


class Unheard(Supervisor):
    strategy = "one_for_none"  # type: ignore[assignment]  # pyright: ignore  # an unknown strategy

    def children(self) -> Sequence[Child[GenServer]]:
        return [Child(Account)]  # type: ignore[arg-type]  # pyright: ignore  # a child that lacks an argument


async def by_key(node: Node) -> None:
    accounts = node.actors(Account, factory=lambda: Account(0))
    assert_type(await accounts.with_(timeout=1)["ada"].withdraw(3), int)
    await accounts["ada"].withdraw("3")  # type: ignore[arg-type]  # pyright: ignore  # wrong argument to an actor by key
    assert_type(await accounts.idempotent(("order", 1), keep=60)["ada"].withdraw(3), int)
    await accounts.idempotent()["ada"].withdraw("3")  # type: ignore[arg-type]  # pyright: ignore  # also if it is idempotent
    accounts.idempotent(1.5)  # type: ignore[arg-type]  # pyright: ignore  # wrong type of an id


def plain_job() -> None:
    def double(number: int) -> int:
        return 2 * number

    async def spell(number: int) -> str:
        return str(number)

    run = current_job().blocking
    run.sleep("pause", 1)
    assert_type(run.step("double", double, 1), int)
    assert_type(run.call("spell", spell, 1), str)
    assert_type(run.map("spell all", spell, [1]), list[str])
    assert_type(run.wait("approval", bool, timeout=60), bool)
    assert_type(run.with_(timeout=60).call("spell", spell, 1), str)
    run.step("double", double, "1")  # type: ignore[call-overload]  # pyright: ignore  # wrong argument to a step


class Expiring(GenServer):
    @alarm
    async def expire(self) -> None:
        self.set_alarm(self.expire, delay=timedelta(minutes=1))


class Speaker(GenServer):
    @call
    async def words(self, prompt: str) -> AsyncIterator[str]:
        yield prompt

    @call(timeout=60)
    async def listeners(self) -> AsyncGenerator[Ref[Account]]:
        yield await self.node.start(Account(0))

    @call
    async def introduce(self, account: Ref[Account]) -> Ref[Account]:
        assert_type(await account.proxy.withdraw(1), int)
        return account


async def streams_and_references(node: Node, speaker: Ref[Speaker], account: Ref[Account]) -> None:
    async with speaker.stream(Speaker.words, "hello") as words:
        assert_type([word async for word in words], list[str])
    async with node.actors(Speaker).stream("ada", Speaker.listeners) as listeners:
        assert_type(await anext(listeners), Ref[Account])
    assert_type(await speaker.call(Speaker.introduce, account), Ref[Account])
    await speaker.proxy.introduce(speaker)  # type: ignore[arg-type]  # pyright: ignore  # a reference to another class
    speaker.stream(Speaker.words, 1)  # type: ignore[call-overload]  # pyright: ignore  # wrong argument to a stream


def blocking_streams(node: sync.Node, speaker: sync.Ref[Speaker]) -> None:
    with speaker.stream(Speaker.words, "hello") as words:
        assert_type(next(words), str)
    with node.actors(Speaker).stream("ada", Speaker.listeners) as listeners:
        assert_type(node.wrap(next(listeners)), sync.Ref[Account])


async def durations(node: Node) -> None:
    minute = timedelta(minutes=1)
    config = Config(call_timeout=minute, watchdog=None, drain_timeout=5, timers=Timers(stall=minute))
    assert_type(config.call_timeout, float)
    assert_type(config.watchdog, float | None)
    Child(Expiring, shutdown=minute)
    async with node.lock("report", timeout=minute):
        await node.store("carts").with_(retry=3, timeout=minute).put("ada", 1, ttl=minute)
    Config(call_timeout="5")  # type: ignore[arg-type]  # pyright: ignore  # a duration as text


@shared_task
def plain_task(order: int) -> str:
    return str(order)


@shared_task(bind=True, max_retries=None)
def bound_task(self: Task[..., Any], order: int) -> int:
    return order + self.request.retries


@shared_task(queue="mail")
async def async_task(order: int) -> int:
    return order


def celery_tasks() -> None:
    assert_type(plain_task(7), str)
    assert_type(plain_task.delay(order=7), AsyncResult[str])
    assert_type(bound_task.apply_async([7], countdown=1).get(timeout=5), int)
    assert_type(async_task.delay(7).get(), int)
    bound_task.delay_on_commit("7")  # type: ignore[arg-type]  # pyright: ignore  # wrong argument type
    plain_task.s(7)  # type: ignore[attr-defined]  # pyright: ignore  # there is no canvas


@dataclass
class Bid:
    cents: int


async def typed_stores(node: Node, client: ClusterClient) -> None:
    bids = node.store("bids", type=Bid)
    assert_type(bids.with_(retry=1), TypedStore[Bid])
    assert_type(await bids.get("a"), Bid | None)
    assert_type(await bids.get("a", Bid(0)), Bid)
    assert_type(await bids.get_many(["a"]), dict[str, Bid])
    assert_type(await bids.update("a", lambda bid: bid or Bid(0), ttl=5), Bid)
    assert_type((await bids.item("a")).value, Bid | None)
    assert_type(await anext(bids.items()), tuple[str, Bid])
    async for change in bids.watch():
        if isinstance(change, KeyPut):
            assert_type(change.value, Bid)
    assert_type(await client.store("bids", type=list[Bid]).get("a"), list[Bid] | None)
    await bids.put("a", 7)  # type: ignore[arg-type]  # pyright: ignore  # wrong value in a store
    await node.store("bids", type=list[Bid]).put("a", Bid(7))  # type: ignore[arg-type]  # pyright: ignore  # no list
    assert_type(await node.store("bids", type=Bid | str).get("a"), Bid | str | None)
    await node.store("bids", type=Literal["open"]).put("a", "open")


async def typed_topics_and_caches(node: Node, client: ClusterClient) -> None:
    async with node.topic("bids", type=Bid).subscribe() as messages:
        assert_type(await anext(messages.values()), Bid)
        async for received in messages:
            if isinstance(received, TopicMessage):
                assert_type(received.value, Bid)
    await client.topic("bids", type=Bid).publish(7)  # type: ignore[arg-type]  # pyright: ignore  # wrong publication
    cache = CacheGroup(node, "bids", None, owns=False, type=list[Bid])
    assert_type(await cache.get("a"), list[Bid])
    assert_type((await cache.fetch("a")).value, list[Bid])
    assert_type((await cache.get_many(["a"]))["a"], list[Bid])


def typed_blocking_code(node: sync.Node) -> None:
    bids, topic = node.store("bids", type=Bid), node.topic("bids", type=Bid)
    assert_type(bids.get("a"), Bid | None)
    assert_type(bids.update("a", lambda bid: bid or Bid(0)), Bid)
    assert_type(next(topic.subscribe().values()), Bid)
    bids.put("a", 7)  # type: ignore[arg-type]  # pyright: ignore  # wrong blocking put
    topic.publish(7)  # type: ignore[arg-type]  # pyright: ignore  # wrong blocking publication
    assert_type(node.store("bids").get("a"), Any)
    node.store("bids").put("a", 7)


async def values_without_a_type(node: Node, store: Store, topic: Topic) -> None:
    assert_type(await node.store("bids").get("a"), Any)
    assert_type((await store.item("a")).value, Any)
    assert_type(await anext(node.topic("bids").subscribe().values()), Any)
    assert_type(await CacheGroup(node, "bids", None, owns=False).get("a"), Any)
    await topic.publish(7)


async def pools_and_remote_starts(node: Node) -> None:
    pool = node.services.pool(Account, "accounts").with_(repeat=1)
    assert_type(pool, ActorPool[Account])
    assert_type(await pool.call(Account.withdraw, 5), int)
    assert_type(await pool.proxy.owner(), str)
    async with pool.acquire() as ref:
        assert_type(ref, Ref[Account])
    await pool.call(Account.withdraw, "5")  # type: ignore[call-overload]  # pyright: ignore  # wrong pool argument
    assert_type(await node.start_on("b", partial(Account, 3), name="ada"), Ref[Account])
    assert_type(await node.start_on("b", Other), Ref[Other])
    await node.start_on("b", Account)  # type: ignore[arg-type]  # pyright: ignore  # a class that needs arguments
    await node.start_on("b", partial(Account, "3"))  # type: ignore[arg-type]  # pyright: ignore  # wrong remote argument
    await node.start(Other(), on="b")  # type: ignore[arg-type]  # pyright: ignore  # start on another node


def blocking_remote_start(node: sync.Node) -> None:
    node.allow_start(Account, Other)
    assert_type(node.start_on("b", partial(Account, 3)), sync.Ref[Account])


def errors_show_the_types_of_their_attributes(conflict: Conflict, error: CallError) -> None:
    assert_type(conflict.current.version, str | Any)
    assert_type(conflict.current.exists, bool | Any)
    assert_type(error.node, object)
    if isinstance(error.node, NodeId):
        assert_type(error.node.name, str)
    print(error.node.name)  # type: ignore[attr-defined]  # pyright: ignore  # a node that may be None


def the_item_of_a_conflict_allows_every_use(conflict: Conflict, item: Item[int], entry: PortalItem) -> None:
    of_store: Item[int] = conflict.current
    of_portal: PortalItem | None = conflict.current
    print(of_store, of_portal, conflict.current.value + 1, conflict.current.key, conflict.current.ttl > 5)
    print(conflict.current is None, conflict.current == entry, Conflict("taken", "anything"))
    conflict.current = item
    conflict.current = entry
    conflict.current = None


def the_node_of_an_error_may_be_any_object(error: CallError, node: object) -> list[object]:
    print(error.node is None, error.node == "a", isinstance(error.node, str))
    print(CallError("failed", node=node), NodeDown("down", node="a"))
    nodes = [error.node]
    error.node = "a"
    error.node = node
    return nodes


class NarrowedConflict(Conflict):
    current: PortalItem | None = None


class OwnCallError(CallError):
    node: object = "a"


def plain_setup(node: Node) -> None:
    node.allow_start(Account)


async def async_setup(node: Node, balance: int = 0) -> None:
    await node.start(Account(balance))


def blocking_setup(node: sync.Node) -> None: ...


def needs_gpu(node: Node, gpu: int) -> None: ...


async def child_processes(node: Node) -> None:
    children = await node.start_processes(plain_setup, 2)
    assert_type(children, Processes)
    assert_type(children.nodes, list[NodeId])
    assert_type(await node.start_on(children.nodes[0], Other), Ref[Other])
    await children.aclose()
    await node.start_processes(async_setup, 2, start_timeout=10, stall_timeout=timedelta(minutes=10))
    await node.start_processes(partial(async_setup, balance=3), 2)
    await node.start_processes(partial(needs_gpu, gpu=0), 1)
    await node.start_processes(blocking_setup, 2)  # type: ignore[arg-type]  # pyright: ignore  # wrong parameter of a setup
    await node.start_processes(needs_gpu, 2)  # type: ignore[arg-type]  # pyright: ignore  # a setup that needs arguments
    await node.start_processes(plain_setup)  # type: ignore[call-arg]  # pyright: ignore  # no count of processes


def blocking_child_processes(node: sync.Node) -> None:
    children = node.start_processes(plain_setup, 2)
    assert_type(children, sync.Processes)
    assert_type(children.nodes, list[NodeId])
    children.close()
    node.start_processes(async_setup, 2)
    node.start_processes(partial(needs_gpu, gpu=0), 1)
    node.start_processes(blocking_setup, 2)  # type: ignore[arg-type]  # pyright: ignore  # a child's node is async
