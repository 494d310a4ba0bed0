"""Casts to an actor that is stopping or gone: from itself, from a sender that waits, from a feeder, with ``try_cast``."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from clusterkit import (
    CallError,
    Child,
    Config,
    DeadLetter,
    GenServer,
    LinkFull,
    Mailbox,
    MailboxFull,
    NoSuchServer,
    ServerDown,
    Supervisor,
    UnsupportedPayload,
    UsageError,
    call,
    cast,
)
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


class Writer(GenServer):
    def __init__(self, rows):
        self._rows = rows

    @cast
    async def write(self, row):
        await asyncio.sleep(0.02)
        self._rows.append(row)

    @call(concurrent=True, timeout=600)
    async def poll(self):
        await asyncio.Event().wait()


class Blocking(Writer):
    mailbox = Mailbox(10, overflow="block")


class Feeder(GenServer):
    def __init__(self, sent):
        self.sent = sent

    async def init(self):
        self.create_task(self.feed())

    async def feed(self):
        while True:
            await self.node.ref(Writer, "writer").cast(Writer.write, len(self.sent))
            self.sent.append(len(self.sent))
            await asyncio.sleep(0.004)


class Tree(Supervisor):
    def __init__(self, *listed):
        self.listed = listed

    def children(self):
        return self.listed


TO_ITSELF = {
    "cast": lambda actor: actor.ref.cast(Writer.write, "late"),
    "name": lambda actor: actor.node.ref(Writer, "writer").cast(Writer.write, "late"),
    "info": lambda actor: actor.ref.send("late"),
    "task": lambda actor: actor.create_task(asyncio.wait_for(actor.ref.cast(Writer.write, "late"), 1)),
}


@pytest.mark.parametrize("how", TO_ITSELF)
async def test_what_a_stopping_actor_sends_to_itself_is_handled(how, caplog):
    class Batcher(Writer):
        async def handle_info(self, info):
            await self.write(info)

        @cast
        async def add(self, row):
            await self.write(row)
            await TO_ITSELF[how](self)
            assert not await self.ref.try_cast(Writer.write, "late")

    rows = []
    async with SimCluster(1) as sim:
        batcher = await sim["a"].start(Batcher(rows), name="writer")
        for row in range(10):
            await batcher.cast(Batcher.add, row)
        await sim["a"].stop(batcher)
    assert rows == [*range(10), *["late"] * 10]
    assert not caplog.records


@pytest.mark.parametrize("closes", [False, True])
async def test_a_stopping_listener_stores_every_line_that_it_has_confirmed(closes):
    class Listener(Writer):
        async def init(self):
            self.confirmed = []
            self.serving = asyncio.create_task(self.serve(self.ref))

        async def serve(self, ref):
            with suppress(ServerDown):
                for line in range(1_000):
                    await ref.cast(Writer.write, line)
                    self.confirmed.append(await asyncio.sleep(0.008, line))

    async with SimCluster(1) as sim:
        ref = await sim["a"].start(listener := Listener(rows := []))
        await asyncio.sleep(0.3)
        await (sim.stop("a") if closes else sim["a"].stop(ref))
        await listener.serving
    assert rows == listener.confirmed


@pytest.mark.parametrize(("following", "steps"), [("step", 1), ("other", 2)])
async def test_a_loop_of_casts_to_itself_does_not_keep_an_actor_from_stopping(following, steps, caplog):
    class Poller(Writer):
        @cast
        async def step(self):
            self._rows.append(await asyncio.sleep(2))
            await self.ref.cast(following)

        @cast
        async def other(self):
            await self.step()

    async with SimCluster(1) as sim:
        poller = await sim["a"].start(Poller(rows := []))
        await poller.cast(Poller.step)
        await asyncio.sleep(0.1)
        async with sim["a"].monitor(poller) as down:
            await sim["a"].stop(poller)
            assert ((await down).reason, len(rows)) == ("normal", steps)
    assert "sent it to itself" in caplog.text


async def test_an_actor_by_key_that_casts_to_itself_while_it_moves_saves_its_change():
    class Cart(GenServer):
        count: int = 0

        @call
        async def add(self):
            self.count += await asyncio.sleep(1, 1)
            await self.ref.cast(Cart.tidy)
            return self.count

        @cast
        async def tidy(self):
            pass

    async with SimCluster(2) as sim:
        adding = asyncio.create_task(sim["b"].actors(Cart)["ada"].add())
        await asyncio.sleep(0.8)
        await sim.stop("b")
        assert (await adding, await sim["a"].actors(Cart)["ada"].add()) == (1, 2)


async def test_a_task_that_outlives_its_actor_gets_an_error():
    class Leaky(Writer):
        async def init(self):
            self.task = asyncio.create_task(self.later(self.ref))

        async def later(self, ref):
            await ref.cast(Writer.write, await asyncio.sleep(1))

    async with SimCluster(1) as sim:
        await sim["a"].stop(await sim["a"].start(actor := Leaky([])))
        with pytest.raises(NoSuchServer):
            await actor.task


@pytest.mark.parametrize("way", ["close", "stop", "stop without draining"])
@pytest.mark.parametrize(("sender", "size"), [("a", 1), ("b", 1), ("a", 1_100_000)])
async def test_a_sender_that_waits_for_room_gets_an_error(way, sender, size):
    rows, sent = [], []

    async def flood():
        while True:
            sent.append(await writer.cast(Writer.write, bytes(size)))

    async with SimCluster(2) as sim:
        await sim["b"].start(Blocking(rows), name="writer")
        await sim["b"].suspend("writer")
        writer = sim[sender].ref(Blocking, "writer", on="b").with_(timeout=60)
        flooding = asyncio.create_task(flood())
        await asyncio.sleep(2)
        before = len(sent)
        await (sim.stop("b") if way == "close" else sim["b"].stop("writer", timeout=60, drain=way == "stop"))
        with pytest.raises(ServerDown) as caught:
            await flooding
        assert (len(sent), caught.value.executed) == (before, "no")
        if way != "close" and size == 1:
            assert not await writer.try_cast(Writer.write, "lost")
            await sim["b"].start(Blocking(again := []), name="writer")
            for row in range(300):
                await writer.cast(Writer.write, row)
            await asyncio.sleep(7)
            assert again == list(range(300))


@pytest.mark.parametrize("setting", ["alone", "supervised", "beside a poll"])
async def test_a_feeder_does_not_cost_its_receiver_a_backlog_that_fitted(setting):
    rows, sent = [], []
    async with SimCluster(1) as sim:
        board = await sim["a"].start(Writer([]))
        polls = asyncio.gather(*(board.call(Writer.poll) for _ in range("poll" in setting)), return_exceptions=True)
        if setting == "supervised":
            await sim["a"].start(Tree(Child(partial(Writer, rows), name="writer"), Child(partial(Feeder, sent))))
        else:
            await sim["a"].start(Writer(rows), name="writer")
            await sim["a"].start(Feeder(sent))
        await asyncio.sleep(1)
        await sim.stop("a")
        await polls
    assert len(rows) > 200
    assert rows == sent


@pytest.mark.parametrize("way", ["local", "left", "restarted"])
async def test_try_cast_returns_false_where_cast_raises_and_names_it(way):
    rows, letters = [], []
    async with SimCluster(2) as sim:
        writer = await reference_from_a(sim, "a" if way == "local" else "b", rows)
        sim["a"].on(DeadLetter, letters.append)
        assert await writer.try_cast(Writer.write, "first") is True
        await asyncio.sleep(1)
        await (sim["a"].stop(writer) if way == "local" else sim.stop("b") if way == "left" else sim.restart("b"))
        await sim.settle(strict=True)
        assert await writer.try_cast(Writer.write, "second") is False
        with pytest.raises(CallError, match="try_cast"):
            await writer.cast(Writer.write, "third")
        with pytest.raises(UsageError):
            await writer.try_cast(Writer.poll)
    assert (rows, [letter.executed for letter in letters]) == (["first"], ["no"])


async def reference_from_a(sim, node, rows):
    class Known(Writer):
        @call
        async def me(self):
            return self.ref

    await sim[node].start(Known(rows), name="writer")
    return await sim["a"].ref(Known, "writer", on=node).call(Known.me)


async def test_try_cast_learns_from_a_refusal_that_a_remote_actor_has_exited_but_a_name_may_return():
    async with SimCluster(2) as sim:
        refs = await reference_from_a(sim, "b", []), sim["a"].ref(Writer, "writer", on="b")
        await sim["b"].stop("writer")
        assert [await ref.try_cast(Writer.write, 1) for ref in refs] == [True, True]
        await asyncio.sleep(3)
        assert [await ref.try_cast(Writer.write, 2) for ref in refs] == [False, True]
        await refs[0].cast(Writer.write, 3)


async def test_try_cast_raises_for_a_full_mailbox_and_a_wrong_argument():
    async with SimCluster(2, config=Config(mailbox=1)) as sim:
        writer = await sim["a"].start(Writer([]), name="writer")
        with pytest.raises(UnsupportedPayload):
            await sim["b"].ref(Writer, "writer", on="a").try_cast(Writer.write, object())
        await sim["a"].suspend(writer)
        assert await writer.try_cast("write", 1)
        with pytest.raises(MailboxFull):
            await writer.try_cast(Writer.write, 2)
        await sim["a"].resume(writer)


@pytest.mark.parametrize(("timeout", "saving"), [(10, 4.5), (30, 14), (1, 1.8)])
async def test_a_long_poll_costs_other_actors_neither_their_terminate_nor_their_order(timeout, saving):
    class Stage(Writer):
        async def terminate(self, reason):
            await asyncio.sleep(saving if self is last else 0.2)
            await (self.write("saved") if self is last else sink.cast(Writer.write, "passed on"))

    rows = []
    async with SimCluster(1, config=Config(drain_timeout=timeout)) as sim:
        sink = await sim["a"].start(last := Stage(rows))
        await sim["a"].start(Stage(rows))
        poll = asyncio.gather((await sim["a"].start(Writer([]))).call(Writer.poll), return_exceptions=True)
        await asyncio.sleep(0.1)
        await sim.stop("a")
        await poll
    assert rows == ["passed on", "saved"]


@pytest.mark.parametrize("feed", ["subscribe", "presence"])
async def test_a_loop_over_a_topic_ends_before_its_actor_drains(feed):
    class Reader(Writer):
        async def init(self):
            self.continue_with(None)

        async def handle_continue(self, _):
            async with getattr(self.node.topic("news"), feed)() as items:
                async for _ in items:
                    pass
            await self.write("flushed")

    async with SimCluster(1) as sim:
        await sim["a"].start(Reader(rows := []))
        await asyncio.sleep(1)
        await asyncio.wait_for(sim.stop("a"), 1)
    assert rows == ["flushed"]


@pytest.mark.parametrize("way", ["stopped", "killed", "cut off"])
async def test_try_cast_returns_false_for_a_full_outbox_only_if_that_run_is_known_to_have_ended(way):
    async def fill(ref):
        return [await ref.try_cast(Writer.write, bytes(500_000)) for _ in range(100)]

    async with SimCluster(3, config=Config(leave_on_close=False)) as sim:
        run = await reference_from_a(sim, "b", [])
        if way == "stopped":
            await sim.stop("b")
        elif way == "killed":
            sim.crash("b", reset=True)
        else:
            sim.partition("b", ["a", "c"])
        await asyncio.sleep(60)
        if way == "stopped":
            assert (await fill(run))[-1] is False
        with pytest.raises(LinkFull):
            await fill(sim["a"].ref(Writer, "writer", on="b") if way == "stopped" else run)


async def test_a_loop_through_deferred_work_does_not_keep_an_actor_from_stopping():
    class Crawler(Writer):
        @cast
        async def fetch(self, seconds):
            self.defer(self.caller, self.download(seconds))

        async def download(self, seconds):
            await self.ref.cast(Crawler.found, await asyncio.sleep(seconds, seconds))

        @cast
        async def found(self, seconds):
            self._rows.append(seconds)
            await self.ref.cast(Crawler.fetch, seconds)

    async with SimCluster(1) as sim:
        crawler = await sim["a"].start(Crawler(rows := []))
        for seconds in (0.3, 0.7, 1.1):
            await crawler.cast(Crawler.fetch, seconds)
        await sim["a"].stop(crawler)
    assert rows == [0.3, 0.7, 1.1]
