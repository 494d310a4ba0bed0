"""``wait_closing`` and ``delay_close`` let a program say what it needs when its node closes."""

import asyncio

import pytest

from clusterkit import GenServer, ServerDown, call, cast, job
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


class Model(GenServer):
    answers: int = 0

    def __init__(self, log=None):
        self._log = log

    @call(concurrent=True, timeout=600)
    async def poll(self):
        await self.node.wait_closing()
        return "ask again"

    @call(concurrent=True, timeout=600)
    async def think(self, seconds):
        with self.node.delay_close():
            await asyncio.sleep(seconds)
        return "done"

    @call
    async def answer(self, count, pause, then_waits=False):
        with self.node.delay_close():
            for word in range(count):
                await asyncio.sleep(pause)
                yield word
            self.answers += 1
        if then_waits:
            await asyncio.Event().wait()

    @call
    async def plain_answer(self, count, pause):
        for word in range(count):
            yield await asyncio.sleep(pause, word)

    @call
    async def count(self):
        return self.answers

    @cast
    async def mail(self, seconds, after=0):
        async def send():
            self._log.append(await self.think(seconds))

        if after:
            await asyncio.sleep(after)
        self.create_task(send())
        if after:
            await asyncio.sleep(0)


async def timed(work):
    began = now()
    await work
    return now() - began


async def read(stream, pause=0):
    async with stream as words:
        return [await asyncio.sleep(pause, word) async for word in words]


async def begun(work):
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0.2)
    return task


async def carts_of(sim):
    """Return the actors by key as node a sees them, and a key of node b."""
    actors, _ = (sim[name].actors(Model) for name in "ab")
    await sim.settle(strict=True)
    key = next(key for key in map(str, range(100)) if actors.owner(key).name == "b")
    await actors[key].count()
    return actors, key


@pytest.mark.parametrize("drain", [True, False])
async def test_a_poll_answers_when_the_close_begins(drain):
    async with SimCluster(2) as sim:
        poll = await begun((await sim["b"].start(Model())).call(Model.poll))
        assert not poll.done()
        assert await timed(sim.run("b", sim["b"].aclose(drain=drain))) < 0.2
        assert await poll == "ask again"
        await sim["b"].wait_closing()


@pytest.mark.parametrize("by_key", [False, True])
@pytest.mark.parametrize(("count", "writing", "reading"), [(20, 0.3, 0), (250, 0, 0.02)])
async def test_a_reader_gets_the_last_items_and_the_end(by_key, count, writing, reading, caplog):
    async with SimCluster(2) as sim:
        if by_key:
            actors, key = await carts_of(sim)
            stream = actors.stream(key, Model.answer, count, writing)
        else:
            await sim["b"].start(Model(), name="model")
            stream = sim["a"].ref(Model, "model", on="b").stream(Model.answer, count, writing)
        words = await begun(read(stream, reading))
        assert await timed(sim.stop("b")) < 7
        assert await words == list(range(count))
        assert not by_key or await actors[key].count() == 1
    assert caplog.text == ""


async def test_a_stream_delays_nothing_after_its_end_or_after_its_reader_has_left():
    async with SimCluster(1) as sim:
        model = await sim["a"].start(Model())
        await read(model.stream(Model.answer, 3, 0.1))
        async with model.stream(Model.answer, 1_000, 0):
            await asyncio.sleep(0.01)
        assert await timed(sim.stop("a")) < 0.2


async def test_an_endless_stream_is_cut_off_and_costs_neither_a_hand_over_nor_a_terminate_its_time(caplog):
    log = []

    class Saving(Model):
        async def terminate(self, reason):
            log.append(await asyncio.sleep(9.5, "saved"))

    async def hand_over():
        log.append(await asyncio.sleep(9.5, "handed over"))

    async with SimCluster(2) as sim:
        model = await sim["b"].start(Saving())
        sim["b"].ring.before_leave(hand_over)
        endless = await begun(read(model.with_(timeout=60).stream(Model.answer, 3, 0.1, then_waits=True)))
        await sim.stop("b")
        with pytest.raises(ServerDown):
            await endless
    assert (log, caplog.text) == (["handed over", "saved"], "")


@pytest.mark.parametrize("method", ["answer", "plain_answer"])
async def test_under_steady_traffic_a_stream_is_whole_or_refused(method, caplog):
    async with SimCluster(2) as sim:
        await sim["b"].start(Model(), name="model")
        model, asked = sim["a"].ref(Model, "model", on="b"), []
        for number in range(80):
            asked.append(await begun(read(model.stream(method, 10, 0.2))))
            if number == 10:
                stop = asyncio.create_task(sim.stop("b"))
        await stop
        outcomes = await asyncio.gather(*asked, return_exceptions=True)
    assert outcomes[:11] == [list(range(10))] * 11
    assert all(outcome == list(range(10)) or outcome.executed == "no" for outcome in outcomes)
    assert caplog.text == ""


@pytest.mark.parametrize("where", ["block", "before_leave"])
async def test_a_closing_node_can_let_another_member_read_its_data(where):
    async def hand_over():
        await asyncio.sleep(1)
        words.extend(await read(sim["a"].ref(Model, "model", on="b").stream(Model.answer, 3, 0.1)))

    async def in_block():
        with sim["b"].delay_close():
            await hand_over()

    words = []
    async with SimCluster(2) as sim:
        await sim["b"].start(Model(), name="model")
        if where == "block":
            await begun(in_block())
        else:
            sim["b"].ring.before_leave(hand_over)
        await sim.stop("b")
    assert words == [0, 1, 2]


async def test_the_whole_node_works_while_it_waits_for_the_handler_of_a_key():
    async with SimCluster(2) as sim:
        actors, key = await carts_of(sim)
        await sim["b"].start(Model(), name="model")
        thinking = await begun(actors[key].think(8))
        stop = await begun(sim.stop("b"))
        await asyncio.sleep(7)
        assert await sim["a"].ref(Model, "model", on="b").call(Model.think, 0) == "done"
        assert await asyncio.gather(thinking, stop) == ["done", None]


async def test_tasks_of_casts_that_were_sent_just_before_the_close_finish():
    log = []
    async with SimCluster(1) as sim:
        model = await sim["a"].start(Model(log))
        for _ in range(100):
            await model.cast(Model.mail, 3)
        assert await timed(sim["a"].aclose()) < 3.1
    assert log == ["done"] * 100


async def test_blocks_that_outlast_the_wait_are_counted_and_the_actors_keep_their_time(caplog):
    log = []

    class Saving(Model):
        async def terminate(self, reason):
            log.append(await asyncio.sleep(9.5, "saved"))

    async with SimCluster(1) as sim:
        model = await sim["a"].start(Saving(log))
        for seconds in (9, 60, 60):
            await model.cast(Model.mail, seconds)
        assert await timed(sim.stop("a")) < 20
    assert log == ["done", "saved"]
    assert "2 block(s) of delay_close on a" in caplog.text


async def test_a_block_that_a_queued_message_opens_is_awaited():
    async with SimCluster(1) as sim:
        await (await sim["a"].start(Model(log := []))).cast(Model.mail, 3, after=1)
        await sim.stop("a")
    assert log


async def test_a_block_that_is_entered_after_the_wait_delays_nothing(caplog):
    async with SimCluster(1) as sim:
        await (await sim["a"].start(Model([]))).cast(Model.mail, 60, after=13)
        await asyncio.sleep(12)  # so the handler looks endless
        assert await timed(sim.stop("a")) < 1.1
    assert "1 block(s) of delay_close on a began too late" in caplog.text


@job
async def render() -> None:
    await asyncio.sleep(8)


async def test_the_wait_runs_beside_the_draining_of_jobs():
    async with SimCluster(1) as sim:
        sim["a"].jobs.work(render)
        await sim["a"].jobs.enqueue(render)
        await (await sim["a"].start(Model([]))).cast(Model.mail, 60)
        await asyncio.sleep(1)
        assert 10 <= await timed(sim.stop("a")) < 10.5


async def test_a_block_holds_up_neither_node_stop_nor_a_move_nor_a_cancelled_close():
    async with SimCluster(1, app=lambda node: asyncio.sleep(0, node.actors(Model))) as sim:
        actors, model = sim["a"].actors(Model), await sim["a"].start(Model([]))
        await model.cast(Model.mail, 60)
        assert await timed(sim["a"].stop(model)) < 0.1
        streams = {key: await begun(read(actors.stream(key, Model.answer, 600, 1))) for key in "abcdefgh"}
        await sim.start("b")
        await asyncio.sleep(1)
        assert {key for key in streams if streams[key].done()} == {k for k in streams if actors.owner(k).name == "b"}
        closing = await begun(sim["a"].aclose())
        assert closing.cancel()
        assert await timed(asyncio.gather(closing, *streams.values(), return_exceptions=True)) < 0.6


async def test_a_reader_that_has_paused_delays_a_close_no_longer_than_an_endless_stream():
    async with SimCluster(2) as sim:
        await sim["b"].start(Model(), name="model")
        async with sim["a"].ref(Model, "model", on="b").stream(Model.plain_answer, 20, 0.01):
            await asyncio.sleep(1)
            assert 4 < await timed(sim.stop("b")) < 6
