"""Senders that wait for room in a mailbox: an actor's own tasks when it stops, and remote ones when it restarts."""

import asyncio
from collections import deque
from contextlib import suppress
from functools import partial

import pytest

from clusterkit import Child, GenServer, Mailbox, ServerDown, Stop, Supervisor, cast
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


class Consumer(GenServer):
    """Removes each row from its source once it has sent the row to itself."""

    mailbox = Mailbox(10, overflow="block")

    def __init__(self, how=None):
        self.how, self.source, self.rows, self.reason = how, deque(range(200)), [], None

    async def init(self):
        if self.how is not None:
            self.create_task(getattr(self, self.how)())

    async def pull(self, send=None):
        while self.source:
            await (send or partial(self.ref.cast, Consumer.store))(self.source[0])
            self.source.popleft()

    async def pull_as_infos(self):
        await self.pull(self.ref.send)

    async def pull_and_catch(self):
        with suppress(ServerDown):
            await self.pull()

    async def pull_with_try_cast(self):
        while await self.ref.try_cast(Consumer.store, self.source[0]):
            self.source.popleft()

    async def pull_in_group(self):
        async with asyncio.TaskGroup() as group:
            group.create_task(self.pull())

    async def pull_after_a_pause(self):
        for _ in range(15):
            await self.ref.cast(Consumer.store, self.source.popleft())
        await asyncio.sleep(0.8)  # the stop begins meanwhile
        await self.pull()

    @cast
    async def store(self, row):
        await asyncio.sleep(0.1)
        self.rows.append(row)

    async def handle_info(self, row):
        await self.store(row)

    async def terminate(self, reason):
        self.reason = reason


async def stop_after_a_second(actor, *, closes=False):
    async with SimCluster(1) as sim:
        ref = await sim["a"].start(actor)
        await asyncio.sleep(1.05)
        await (sim.stop("a") if closes else sim["a"].stop(ref))


UNCAUGHT = ["pull", "pull_as_infos", "pull_in_group", "pull_after_a_pause"]


@pytest.mark.parametrize("how", [*UNCAUGHT, "pull_and_catch", "pull_with_try_cast"])
@pytest.mark.parametrize("closes", [False, True])
async def test_a_task_that_its_own_mailbox_paces_ends_without_losing_rows_or_crashing(how, closes, caplog):
    await stop_after_a_second(actor := Consumer(how), closes=closes)
    assert actor.source
    assert [*actor.rows, *actor.source] == list(range(200))
    assert actor.reason in ("normal", "shutdown")
    assert ("not delivered" in caplog.text) == (how in UNCAUGHT)


async def test_a_task_that_has_never_waited_continues_beside_a_paced_one():
    class Uploader(Consumer):
        parts = 0

        async def init(self):
            await super().init()
            self.create_task(self.upload())

        async def upload(self):
            await asyncio.sleep(1.2)
            for _ in range(10):
                await self.ref.send("progress")
                self.parts += 1

    await stop_after_a_second(actor := Uploader("pull"))
    assert actor.parts == 10


async def test_a_handler_that_waits_for_its_own_mailbox_gets_no_error():
    class Splitter(Consumer):
        async def init(self):
            self.continue_with(None)

        async def handle_continue(self, _):
            await self.pull()

    await stop_after_a_second(actor := Splitter())
    assert (actor.rows, actor.reason) == ([*range(10), *range(11, 21)], "normal")


@pytest.mark.parametrize("in_group", [False, True])
async def test_another_error_of_a_paced_task_still_crashes_its_actor(in_group):
    class Failing(Consumer):
        async def fail(self):
            try:
                await self.pull()
            except ServerDown as refusal:
                other = ServerDown("another actor is stopping")
                raise (ExceptionGroup("both", [refusal, other]) if in_group else other) from None

    await stop_after_a_second(actor := Failing("fail"))
    assert isinstance(actor.reason, ExceptionGroup if in_group else ServerDown)


# -- a remote sender and a supervised actor


class Writer(GenServer):
    """Ends at line 100, in the way that ``end`` names."""

    mailbox = Mailbox(10, overflow="block")

    def __init__(self, written, end, upload):
        self.written, self.end, self.upload = written, end, upload

    @cast
    async def write(self, line):
        await asyncio.sleep(0.002)
        self.written.append(line)
        match line, self.end:
            case 100, "crash":
                raise ValueError("a bad line")
            case 100, "finish":
                raise Stop("normal")
            case 100, "link":
                self.link(helper := await self.node.start(GenServer()))
                await self.node.stop(helper, "broken")
            case 100, "asked":
                self.stopping = asyncio.create_task(self.node.stop("writer"))

    async def terminate(self, reason):
        await asyncio.sleep(self.upload)
        self.written.append("uploaded")


async def start_writer(sim, written, end, upload=1, restarts=3, **options):
    class App(Supervisor):
        intensity = restarts

        def children(self):
            return [Child(partial(Writer, written, end, upload), name="writer", **options)]

    await sim["b"].start(App())
    return sim["a"].ref(Writer, "writer", on="b")


async def feed(writer):
    for line in range(1_500):
        await writer.cast(Writer.write, line)


@pytest.mark.parametrize("upload", [0, 1])
@pytest.mark.parametrize("end", ["crash", "finish", "link"])
async def test_a_remote_sender_continues_with_the_successor_of_a_supervised_actor(end, upload):
    async with SimCluster(2) as sim:
        await feed(await start_writer(sim, written := [], end, upload))
        await asyncio.sleep(5)
        assert "uploaded" in written
        assert written[-800:] == list(range(700, 1_500))


@pytest.mark.parametrize(
    ("end", "options"),
    [
        ("asked", {}),
        ("finish", {"restart": "transient"}),
        ("crash", {"restart": "temporary"}),
        ("crash", {"backoff": (5, 10)}),
    ],
)
async def test_a_remote_sender_does_not_wait_for_terminate_in_any_other_stop(end, options):
    async with SimCluster(2) as sim:
        writer = await start_writer(sim, written := [], end, **options)
        with pytest.raises(ServerDown):
            await feed(writer)
        assert "uploaded" not in written
        await asyncio.sleep(5)


async def test_a_remote_sender_gets_an_error_if_the_supervisor_gives_up():
    async with SimCluster(2) as sim:
        writer = await start_writer(sim, [], "crash", restarts=0)
        with pytest.raises(ServerDown):
            await feed(writer)


async def test_a_remote_sender_that_begins_during_the_terminate_of_a_requested_stop_does_not_wait():
    async with SimCluster(2) as sim:
        writer = await start_writer(sim, written := [], "asked")
        await writer.cast(Writer.write, 100)
        await asyncio.sleep(0.1)
        with pytest.raises(ServerDown):
            await feed(writer)
        assert written == [100]
        await asyncio.sleep(5)
