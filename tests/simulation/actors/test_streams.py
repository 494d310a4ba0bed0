"""Streamed replies: order, flow control, every way in which a stream ends, hooks, clients and actors by key."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, contextmanager, suppress
from datetime import date
from decimal import Decimal
from functools import wraps
from itertools import count

import pytest

from clusterkit import (
    CallError,
    CallTimeout,
    Config,
    GenServer,
    LockLost,
    MessageTooLarge,
    NodeDown,
    NoSuchMethod,
    NoSuchServer,
    NotSaved,
    Ref,
    RemoteError,
    ServerDown,
    Stop,
    UnsupportedPayload,
    UsageError,
    call,
    cast,
    connect,
    deadline,
    hooks,
)
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.testing import SimCluster, isolated
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation


def passed_on(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


class Model(GenServer):
    crash_on = (MemoryError,)

    def __init__(self) -> None:
        self.log: list[str] = []
        self.made = 0
        self.queue: asyncio.Queue = asyncio.Queue()

    @call
    @passed_on
    async def prices(self, day: date, *, cents: tuple[int, ...]) -> AsyncIterator[tuple[date, Decimal] | None]:
        for amount in cents:
            yield (day, Decimal(amount) / 100) if amount else None

    @call
    async def endless(self, size: int = 0, pause: float = 0.0) -> AsyncIterator[tuple[int, bytes]]:
        try:
            for self.made in count():
                yield self.made, bytes(size)
                if pause:
                    await asyncio.sleep(pause)
        finally:
            await asyncio.sleep(0.2)
            self.log.append("finally")

    @call
    async def follow(self):
        try:
            while True:
                if isinstance(item := await self.queue.get(), BaseException):
                    raise item
                yield item
        finally:
            self.log.append("finally")

    @call
    async def stubborn(self) -> AsyncIterator[int]:
        while True:
            with suppress(asyncio.CancelledError):
                yield 1
                await asyncio.sleep(1)

    @call
    async def polite(self) -> AsyncIterator[int]:
        yield 1
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)

    @call
    async def timed(self, rounds: int, size: int = 0) -> AsyncIterator[tuple[int, bytes]]:
        for _ in range(rounds):
            try:
                async with asyncio.timeout(1):
                    while True:
                        self.made += 1
                        yield self.made, bytes(size)
            except TimeoutError:
                self.log.append("timeout")

    @call
    async def locked(self) -> AsyncIterator[int]:
        async with self.node.lock("export"):
            for self.made in count():
                yield self.made

    @call
    async def farewell(self, items: int) -> AsyncIterator[int]:
        await self.node.stop(self.ref)
        for number in range(items):
            await asyncio.sleep(0.1)
            yield number

    @cast
    async def crash(self) -> None:
        raise OSError

    @call
    async def relay(self, other: Ref["Model"]) -> AsyncIterator[str]:
        while True:
            await asyncio.sleep(3)
            yield await other.proxy.ping() + " for " + self.caller.peer.name

    @cast
    async def put(self, item: str) -> None:
        self.queue.put_nowait(item)

    @call(timeout=60)
    async def ping(self, seconds: float = 0.0) -> str:
        await asyncio.sleep(seconds)
        return "pong"

    @cast
    async def read(self, other: Ref["Model"]) -> None:
        async with other.stream(Model.endless, pause=0.1) as items:
            async for _ in items:
                pass

    async def terminate(self, reason: object) -> None:
        self.log.append("terminate")


def client_of(sim, name):
    return connect([sim.address(name)], cookie=COOKIE, network=sim.world.network("script"))


@pytest.fixture(params=["local", "member", "client", "client of another member"])
def place(request):
    return request.param


class Scene(AsyncExitStack):
    """A model on the node a, and a reference to it from some place."""

    def __init__(self, place="member", config=None):
        super().__init__()
        self.place, self.config = place, config

    async def __aenter__(self):
        sim = self.sim = await self.enter_async_context(SimCluster(2, config=self.config))
        await sim["a"].start(model := Model(), name="model")
        self.reader = sim["b" if self.place.endswith("member") else "a"]
        if self.place == "local":
            sim["a"].kernel.__class__ = Kernel  # as in production, where local values are not packed
        if self.place.startswith("client"):
            self.reader = await self.enter_async_context(client_of(sim, self.reader.id.name))
        self.model, self.ref = model, self.reader.ref(Model, "model", on="a")
        self._inboxes = self.inboxes()
        return self

    def inboxes(self):
        return [len(node.kernel._boxes) for node in self.sim.running]

    async def check_nothing_is_left(self):
        await asyncio.sleep(1)
        assert self.inboxes() == self._inboxes


async def read_all(items, into):
    async for item in items:
        into.append(item)


async def test_items_arrive_typed_and_in_order(place):
    async with Scene(place) as scene:
        day = date(2027, 1, 1)
        for cents in ((), (0,), tuple(range(1000))):
            async with scene.ref.stream(Model.prices, day, cents=cents) as prices:
                expected = [(day, Decimal(amount) / 100) if amount else None for amount in cents]
                assert [price async for price in prices] == expected
                assert await anext(prices, "over") == "over"
        await scene.check_nothing_is_left()
        assert not any(node.stats()[name] for node in scene.sim.running for name in ("late_replies", "dead_letters"))


@pytest.mark.parametrize(("size", "ahead"), [(0, 300), (100_000, 50)])
async def test_a_slow_reader_slows_the_generator_and_does_not_expire(place, size, ahead):
    async with Scene(place) as scene, scene.ref.stream(Model.endless, size) as items:
        assert (await anext(items))[0] == 0
        await asyncio.sleep(120)
        assert scene.model.made < ahead
        assert await scene.ref.proxy.ping() == "pong"
        assert [(await anext(items))[0] for _ in range(2 * ahead)] == list(range(1, 2 * ahead + 1))


async def test_an_item_never_waits_for_a_batch_and_the_actor_answers_meanwhile(place):
    async with Scene(place) as scene, scene.ref.stream("follow") as items:
        for word in ("one", "two"):
            await scene.ref.proxy.put(word)
            assert await anext(items) == word
        busy = asyncio.create_task(scene.ref.proxy.ping(30))
        await asyncio.sleep(1)
        scene.model.queue.put_nowait("three")
        assert await anext(items) == "three"
        await busy


@pytest.mark.parametrize("method", [Model.endless, Model.follow])
async def test_leaving_the_block_has_run_the_finally_of_the_generator(place, method):
    async with Scene(place) as scene:
        async with scene.ref.stream(method) as items:
            await asyncio.sleep(1)
        assert scene.model.log == ["finally"]
        with pytest.raises(UsageError):
            await anext(items)
        await scene.check_nothing_is_left()


async def test_a_generator_that_catches_its_cancellation_still_ends():
    async with Scene() as scene:
        async with scene.ref.stream(Model.stubborn) as items:
            await anext(items)
        await scene.check_nothing_is_left()


@pytest.mark.parametrize("end", ["stop", "crash", "kill"])
async def test_a_generator_that_returns_when_it_is_cancelled_has_not_ended_normally(end):
    async with Scene() as scene, scene.ref.stream(Model.polite) as items:
        await anext(items)
        if end == "kill":
            scene.model._clusterkit_process.kill()
        else:
            await (scene.sim["a"].stop("model") if end == "stop" else scene.ref.proxy.crash())
        with pytest.raises(ServerDown):
            await anext(items)


@pytest.mark.parametrize("moment", [0.0, 0.0005, 0.002, 0.005, 3.0])
async def test_a_cancelled_reader_leaves_nothing_behind(place, moment):
    async def read():
        async with scene.ref.stream(Model.follow) as items:
            await anext(items)

    async with Scene(place) as scene:
        reading = asyncio.create_task(read())
        await asyncio.sleep(moment)
        reading.cancel()
        await scene.check_nothing_is_left()
        assert reading.cancelled()
        assert scene.model.log == ["finally"] or (moment < 1 and not scene.model.log)


@pytest.mark.parametrize("death", ["crash", "split", "deploy", "kill the actor", "lose the client"])
async def test_the_death_of_the_reader_runs_the_finally(death):
    async with Scene("client" if death == "lose the client" else "member") as scene:
        sim = scene.sim
        if death == "lose the client":
            await scene.ref.stream(Model.endless).__aenter__()
            sim.world.partition(["script"], ["a", "b"])
        else:
            reader = await sim["b"].start(actor := Model())
            await reader.proxy.read(scene.ref)
        await asyncio.sleep(2)
        assert scene.model.log == []
        match death:
            case "crash":
                sim.crash("b")
            case "split":
                sim.partition("a", "b")
            case "deploy":
                await sim.stop("b")
            case "kill the actor":
                actor._clusterkit_process.kill()
        await asyncio.sleep(60)
        assert scene.model.log == ["finally"]
        sim.heal()


async def test_an_exception_follows_the_items_and_the_actor_keeps_running(place):
    async with Scene(place) as scene:
        for item in ("one", "two", KeyError("lost")):
            scene.model.queue.put_nowait(item)
        seen = []
        async with scene.ref.with_(retry=3).stream(Model.follow) as items:
            for _ in range(2):
                with pytest.raises(KeyError, match="lost"):
                    await read_all(items, seen)
        assert (seen, scene.model.log) == (["one", "two"], ["finally"])
        assert await scene.ref.proxy.ping() == "pong"
        await scene.check_nothing_is_left()


@pytest.mark.parametrize(
    ("item", "error", "survives"),
    [
        (MemoryError("full"), MemoryError, False),
        (Stop(), ServerDown, False),
        (asyncio.CancelledError(), RemoteError, True),
        (StopAsyncIteration(), RuntimeError, True),
        (object(), UnsupportedPayload, True),
        (bytes(70_000), MessageTooLarge, True),
    ],
    ids=lambda value: type(value).__name__,
)
async def test_no_failure_looks_like_the_normal_end(item, error, survives):
    async with Scene(config=Config(message_limit=65_536)) as scene:
        scene.model.queue.put_nowait("one")
        scene.model.queue.put_nowait(item)
        seen = []
        with pytest.raises(error):
            async with scene.ref.stream(Model.follow) as items:
                await read_all(items, seen)
        await asyncio.sleep(1)
        assert (seen, scene.model.log) == (["one"], ["finally"] if survives else ["finally", "terminate"])


async def test_an_item_may_be_larger_than_one_message():
    async with Scene() as scene, scene.ref.stream(Model.endless, 5_000_000) as items:
        assert [await anext(items) for _ in range(3)] == [(number, bytes(5_000_000)) for number in range(3)]


async def test_many_streams_do_not_overflow_the_outbox():
    async def read():
        async with scene.ref.stream(Model.endless, 30_000) as items:
            return [(await anext(items))[0] for _ in range(5)]

    async with Scene(config=Config(message_limit=65_536, outbox_size=131_072)) as scene:
        assert await asyncio.gather(*(read() for _ in range(40))) == [[0, 1, 2, 3, 4]] * 40


@pytest.mark.parametrize("stopped", ["actor", "node"])
@pytest.mark.parametrize("pause", [0.0, 600.0])
async def test_a_normal_stop_ends_the_stream_and_runs_finally_before_terminate(place, stopped, pause):
    async with Scene(place) as scene, scene.ref.stream(Model.endless, pause=pause) as items:
        await anext(items)
        began = scene.sim["b"].kernel.now()
        await (scene.sim["a"].stop("model") if stopped == "actor" else scene.sim.stop("a"))
        assert scene.model.log == ["finally", "terminate"]
        with pytest.raises((CallError, UsageError)) as caught:
            await read_all(items, [])
        assert getattr(caught.value, "executed", "maybe") == "maybe"
        assert scene.sim["b"].kernel.now() - began < (2 if stopped == "actor" else 7)


async def test_the_stream_ends_while_its_actor_is_still_draining():
    async with Scene() as scene, scene.ref.stream(Model.follow) as items:
        busy = asyncio.create_task(scene.ref.proxy.ping(3))
        await asyncio.sleep(0.1)
        late = asyncio.create_task(scene.ref.stream(Model.follow).__aenter__())
        await asyncio.sleep(0.1)
        stopping = asyncio.create_task(scene.sim["a"].stop("model"))
        with pytest.raises(ServerDown, match="cut off"):
            await anext(items)
        assert not busy.done()
        assert await busy == "pong"
        with pytest.raises(ServerDown) as caught:
            await late
        assert caught.value.executed == "no"
        await stopping


async def test_a_generator_that_stops_its_own_actor_runs_to_its_end(place):
    async with Scene(place) as scene, scene.ref.stream(Model.farewell, 3) as items:
        assert [item async for item in items] == [0, 1, 2]
        await asyncio.sleep(1)
        assert scene.model.log == ["terminate"]


async def test_a_generator_that_has_stopped_its_own_actor_does_not_hold_up_a_deploy():
    async with Scene() as scene, scene.ref.stream(Model.farewell, 10_000) as items:
        await anext(items)
        began = scene.reader.kernel.now()
        await scene.sim.stop("a")
        assert scene.reader.kernel.now() - began < 7
        assert scene.model.log == ["terminate"]
        with pytest.raises(CallError):
            await read_all(items, [])


@pytest.mark.parametrize("end", ["stop", "crash", "split"])
@pytest.mark.parametrize("method", [Model.endless, Model.follow])
async def test_the_stream_of_a_client_that_has_no_member_left_raises_for_good(end, method):
    async with SimCluster(1) as sim, client_of(sim, "a") as client:
        await sim["a"].start(Model(), name="model")
        async with client.ref(Model, "model").with_(timeout=120).stream(method) as items:
            await asyncio.sleep(1)
            match end:
                case "stop":
                    await sim.stop("a")
                case "crash":
                    sim.crash("a")
                case "split":
                    sim.world.partition(["script"], ["a"])
            for _ in range(2):
                with pytest.raises((NodeDown, ServerDown)) as caught:
                    await read_all(items, [])
                assert caught.value.executed == "maybe"


async def test_the_error_names_the_member_of_a_client_if_that_stops():
    async with Scene("client of another member") as scene, scene.ref.stream(Model.follow) as items:
        await asyncio.sleep(1)
        await scene.sim.stop("b")
        with pytest.raises(CallError, match="the client's member is stopping"):
            await anext(items)


@pytest.mark.parametrize("size", [0, 30_000, 60_000])
@pytest.mark.parametrize("rounds", [1, 2])
async def test_a_timeout_around_a_yield_reaches_the_generator_while_the_reader_pauses(place, rounds, size):
    async with (
        Scene(place, Config(message_limit=65_536)) as scene,
        scene.ref.stream(Model.timed, rounds, size) as items,
    ):
        await asyncio.sleep(10)
        assert scene.model.log == ["timeout"]
        assert [number async for number, _ in items] == list(range(1, scene.model.made + 1))
        assert scene.model.log == ["timeout"] * rounds


async def test_a_small_item_after_a_timeout_does_not_overtake_a_large_one():
    class Mixed(GenServer):
        @call
        async def run(self) -> AsyncIterator[bytes]:
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    while True:
                        yield bytes(300_000)
            yield b"last"

    async with Scene() as scene:
        await scene.sim["a"].start(Mixed(), name="mixed")
        async with scene.reader.ref(Mixed, "mixed", on="a").stream(Mixed.run) as items:
            await asyncio.sleep(10)
            assert [len(item) async for item in items][-2:] == [300_000, 4]


async def test_repeated_timeouts_do_not_let_a_generator_run_ahead():
    async with Scene() as scene:
        async with scene.ref.stream(Model.timed, 1000):
            await asyncio.sleep(500)
            assert scene.model.made < 300
        await scene.check_nothing_is_left()


async def test_a_lock_that_is_lost_while_the_reader_pauses_raises_its_own_error():
    async with Scene() as scene, scene.ref.stream(Model.locked) as items:
        seen = [await anext(items)]
        await scene.sim["a"].locks.free("export")
        await asyncio.sleep(60)
        with pytest.raises(LockLost):
            await read_all(items, seen)
        assert seen == list(range(scene.model.made + 1))


async def test_the_timeout_covers_each_wait_and_a_deadline_covers_all(place):
    async with Scene(place) as scene:
        async with scene.ref.with_(timeout=2).stream(Model.endless, pause=3) as items:
            await anext(items)
            with pytest.raises(CallTimeout):
                await anext(items)
            assert (await anext(items))[0] == 1
        for pause, delay in ((1, 0), (0, 1)):
            with deadline(6.5), pytest.raises(CallTimeout):
                async with scene.ref.stream(Model.endless, pause=pause) as items:
                    async for number, _ in items:  # noqa: B007
                        await asyncio.sleep(delay)
            assert number == 6


async def test_the_calls_of_a_generator_outlive_the_timeout_of_its_opening():
    async with Scene() as scene, scene.ref.stream(Model.relay, scene.ref) as items:
        assert [await anext(items) for _ in range(4)] == ["pong for b"] * 4


async def test_wrong_uses_are_refused():
    async with Scene() as scene:
        ref, untyped = scene.ref, scene.reader.ref(GenServer, "model", on="a")
        with pytest.raises(UsageError, match=r"stream\(\)"):
            ref.call(Model.follow)
        with pytest.raises(AttributeError, match=r"stream\(\)"):
            ref.proxy.follow()
        with pytest.raises(NoSuchMethod, match=r"stream\(\)"):
            await untyped.call("follow")
        with pytest.raises(UsageError, match="not an async generator"):
            ref.stream(Model.ping)
        with pytest.raises(UsageError, match="async with"):
            await anext(ref.stream(Model.follow))
        for stream, error, text in (
            (untyped.stream("ping"), NoSuchMethod, "no async generator 'ping'"),
            (ref.stream(Model.follow, 1), TypeError, "do not fit"),
            (scene.reader.ref(Model, "other", on="a").stream(Model.follow), NoSuchServer, "other"),
        ):
            with pytest.raises(error, match=text):
                await stream.__aenter__()
        await scene.check_nothing_is_left()
    with pytest.raises(TypeError, match="must be an async generator"):
        type("Listing", (Model,), {"follow": Model.terminate})


async def test_hooks_and_telemetry_see_one_call(place):
    seen = []

    @contextmanager
    def hook(work):
        side = "handle" if work.headers else "send"
        work.headers["trace"] = "1"
        seen.append((side, work.kind, work.name))
        try:
            yield
        except Exception as error:
            seen.append((side, type(error)))
            raise
        seen.append((side, None))

    async with Scene(place) as scene, AsyncExitStack() as stack:
        stack.callback(hooks.remove, hooks.around(hooks.on_send(hook)))
        methods = []
        scene.sim["a"].telemetry.attach("clusterkit.call.stop", lambda _, __, about: methods.append(about["method"]))
        async with scene.ref.stream(Model.endless) as items:
            for _ in range(500):
                await anext(items)
        scene.model.queue.put_nowait(KeyError())
        with pytest.raises(KeyError):
            async with scene.ref.stream(Model.follow) as items:
                await anext(items)
    assert seen == [
        entry
        for name, error in (("endless", None), ("follow", KeyError))
        for entry in (("send", "call", name), ("handle", "call", name), ("handle", error), ("send", error))
    ]
    assert methods == ["endless", "follow"]


# -- actors by key


class Meter(GenServer):
    total: int = 0

    @call
    async def run(self, steps: int, pause: float = 0.0, *, spoil: bool = False) -> AsyncIterator[int]:
        for _ in range(steps):
            self.total += 1
            yield self.total
            await asyncio.sleep(pause)
        if spoil:
            self.total = object()

    @call
    async def export(self, later: int) -> AsyncIterator[int]:
        yield self.total
        self.delete_state()
        for number in range(later):
            await asyncio.sleep(0.1)
            yield number

    @call
    async def read(self) -> int:
        return self.total

    @call
    async def stream(self) -> str:
        return "a method of the program"


async def meters_on(sim, **options):
    """Return the actors as a member sees them that does not own the key "m", and the name of the owner."""
    for node in sim.running:
        node.actors(Meter, **options)
    await sim.settle(strict=True)
    owner = sim["a"].actors(Meter).owner("m").name
    return sim["b" if owner == "a" else "a"].actors(Meter), owner


async def test_the_changes_of_a_stream_are_saved_when_it_ends_normally():
    async with SimCluster(3) as sim:
        meters, owner = await meters_on(sim)
        async with meters.stream("m", Meter.run, 5) as totals:
            assert [total async for total in totals] == [1, 2, 3, 4, 5]
            sim.crash(owner)
        await asyncio.sleep(30)
        assert await meters.with_(timeout=60)["m"].read() == 5
        assert await meters["m"].stream() == "a method of the program"


@pytest.mark.parametrize("later", [0, 3])
async def test_a_generator_that_deletes_the_state_ends_normally_when_that_is_saved(later):
    async with SimCluster(3) as sim:
        meters, owner = await meters_on(sim)
        async with meters.stream("m", Meter.run, 5) as totals:
            await read_all(totals, [])
        async with meters.stream("m", Meter.export, later) as items:
            assert [item async for item in items] == [5, *range(later)]
            sim.crash(owner)
        await asyncio.sleep(30)
        assert await meters.with_(timeout=60)["m"].read() == 0


@pytest.mark.parametrize(("later", "is_split"), [(1, True), (10_000, False)])
async def test_a_stream_raises_if_its_deletion_is_not_saved_or_it_keeps_the_key_waiting(later, is_split):
    async with SimCluster(3) as sim:
        _, owner = await meters_on(sim)
        meters = sim[owner].actors(Meter).with_(timeout=60)
        async with meters.stream("m", Meter.run, 5) as totals:
            await read_all(totals, [])
        if is_split:
            sim.partition(owner, [name for name in "abc" if name != owner])
        with pytest.raises((NotSaved, ServerDown)):
            async with meters.stream("m", Meter.export, later) as items:
                await read_all(items, [])
        sim.heal()


@pytest.mark.parametrize(("save", "is_normal"), [("before", False), ("after", True), ("never", True)])
async def test_without_a_quorum_the_end_is_as_the_save_option_says(save, is_normal):
    async with SimCluster(3) as sim:
        _, owner = await meters_on(sim, save=save)
        async with sim[owner].actors(Meter).with_(timeout=60).stream("m", Meter.run, 2, 0.1) as totals:
            sim.partition(owner, [name for name in "abc" if name != owner])
            try:
                assert [total async for total in totals] == [1, 2]
            except NotSaved:
                assert not is_normal
            else:
                assert is_normal
        sim.heal()


@pytest.mark.parametrize("save", ["before", "after"])
async def test_a_state_that_cannot_be_saved_fails_the_stream(save):
    async with SimCluster(3) as sim:
        meters, _ = await meters_on(sim, save=save)
        with pytest.raises(NotSaved):
            async with meters.stream("m", Meter.run, 2, spoil=True) as totals:
                await read_all(totals, [])


@pytest.mark.parametrize("is_client", [False, True])
async def test_an_open_stream_keeps_its_actor_and_a_move_ends_it_with_its_changes_saved(is_client):
    async with SimCluster(3) as sim, AsyncExitStack() as stack:
        meters, owner = await meters_on(sim, idle_timeout=1)
        if is_client:
            meters = (await stack.enter_async_context(client_of(sim, "b" if owner == "a" else "a"))).actors(Meter)
        seen = []
        async with meters.stream("m", Meter.run, 1000, 3.0) as totals:
            reading = asyncio.create_task(read_all(totals, seen))
            await asyncio.sleep(20)
            await sim.stop(owner)
            with pytest.raises(CallError):
                await reading
        assert await meters["m"].read() == seen[-1] == 9
        with pytest.raises(AttributeError, match=r"stream\(\)"):
            meters["m"].run(1)
        with pytest.raises(UsageError, match="not an async generator"):
            meters.stream("m", Meter.read)


@pytest.mark.parametrize("key", [None, "m"])
async def test_an_isolated_actor_streams(key):
    async with isolated(Meter(), key=key) as meter, meter.stream(Meter.run, 3) as totals:
        assert [total async for total in totals] == [1, 2, 3]


# -- faults


class Counting(GenServer):
    def __init__(self, running: set[object]) -> None:
        self.running = running

    @call
    async def numbers(self, last: int) -> AsyncIterator[int]:
        self.running.add(run := (self.node.id, object()))
        try:
            for number in range(last + 1):
                yield number
                if number % 20 == 0:
                    await asyncio.sleep(1)
        finally:
            self.running.discard(run)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 40))])
async def test_under_kills_splits_and_deploys_a_stream_is_complete_or_raises(seed):
    chance, running, outcomes = random.Random(seed), set(), []

    async def read(node):
        while True:
            seen, last = [], chance.randrange(200)
            try:
                async with node.ref(Counting, "counting", on=chance.choice("ab")).stream("numbers", last) as numbers:
                    await read_all(numbers, seen)
            except CallError as error:
                outcomes.append(f"cut off, {error.executed}" if seen else "refused")
                await asyncio.sleep(0.5)
            else:
                assert len(seen) == last + 1
                outcomes.append("complete")
            assert seen == list(range(len(seen)))

    async with SimCluster(4) as sim:
        for name in "abc":
            await sim[name].start(Counting(running), name="counting")
        readers = [asyncio.create_task(read(sim["d"])) for _ in range(4)]
        for fault in chance.sample(["kill", "split", "reset", "deploy"], 4):
            await asyncio.sleep(chance.uniform(2, 8))
            name = chance.choice("ab")
            if fault in ("kill", "deploy"):
                sim.crash(name) if fault == "kill" else await sim.stop(name)
                await (await sim.start(name)).start(Counting(running), name="counting")
            else:
                sim.partition(name, [other for other in "abcd" if other != name], reset=fault == "reset")
                await asyncio.sleep(chance.uniform(0.1, 20))
                sim.heal()
        for reader in readers:
            reader.cancel()
        await sim.settle(strict=True)
        await asyncio.sleep(30)
        assert all(reader.cancelled() for reader in readers)
        assert set(outcomes) - {"refused"} == {"complete", "cut off, maybe"}
        assert not [run for run in running if run[0] in [node.id for node in sim.running]]
