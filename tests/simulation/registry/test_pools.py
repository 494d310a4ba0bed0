"""A pool keeps calls on the caller's node until an actor is free. `test_remote_law.py` adds faults."""

import asyncio
from collections import Counter

import pytest

from clusterkit import (
    CallTimeout,
    ConfigError,
    GenServer,
    NodeDown,
    UnsupportedPayload,
    UsageError,
    call,
    cast,
    deadline,
    hooks,
)
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation
begun = []


class Worker(GenServer):
    @call
    async def work(self, number: int, seconds: float = 0.1) -> str:
        begun.append(number)
        await asyncio.sleep(seconds)
        return self.node.id.name

    @call(concurrent=True)
    async def overlap(self) -> None:
        await asyncio.sleep(1)

    @cast
    async def note(self, number: int) -> None:
        begun.append(number)


@pytest.fixture(autouse=True)
def _forget():
    begun.clear()


async def serve(sim, *names):
    for name in names:
        await sim.run(name, sim[name].start(Worker(), name="worker"))
        await sim.run(name, sim[name].services.register("worker", "work"))
    await asyncio.sleep(1)


def pool_of(sim, **options):
    return sim["a"].services.pool(Worker, "work", **options)


@pytest.mark.quick
async def test_a_burst_waits_in_order_without_timing_out_and_a_new_worker_gets_its_share():
    async with SimCluster(3) as sim:
        await serve(sim, "b")
        burst = asyncio.gather(*(pool_of(sim).proxy.work(number) for number in range(200)))
        await asyncio.sleep(6)
        assert begun == [*range(len(begun))]
        await serve(sim, "c")
        assert Counter(await burst)["c"] > 60
        assert not sim["a"].services._pools.queues


async def test_per_actor_limits_the_calls_of_all_handles_together():
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        began = now()
        await asyncio.gather(*(pool_of(sim, per_actor=3).call(Worker.overlap) for _ in range(9)))
        assert round(now() - began) == 3


async def test_without_a_worker_calls_wait_for_accept_timeout_and_name_the_remedy():
    async with SimCluster(2) as sim:
        calls = [pool_of(sim, accept_timeout=3).call(Worker.work, number) for number in range(5)]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert (type(error), error.executed, "services.register" in str(error)) == (CallTimeout, "no", True)
        waiting = asyncio.create_task(pool_of(sim).call(Worker.work, 1))
        await asyncio.sleep(20)
        await serve(sim, "b")
        assert await waiting == "b"


async def test_a_refused_call_goes_to_another_worker_or_reports_the_refusal():
    async with SimCluster(3) as sim:
        await sim.run("b", sim["b"].services.register("worker", "work"))  # without such an actor
        with pytest.raises(CallTimeout, match="no server 'worker' runs on b"):
            await pool_of(sim, accept_timeout=3).call(Worker.work, 0)
        await serve(sim, "c")
        assert set(await asyncio.gather(*(pool_of(sim).call(Worker.work, number) for number in range(9)))) == {"c"}


async def test_a_refused_call_keeps_its_place_and_a_refusing_actor_gets_few_blocks():
    async def in_a_block():
        async with pool_of(sim).acquire() as ref:
            return await ref.call(Worker.work, 0, 0.01)

    async with SimCluster(3) as sim:
        await sim.run("b", sim["b"].services.register("worker", "work"))  # without such an actor
        await serve(sim, "c")
        await asyncio.gather(*(pool_of(sim).call(Worker.work, number, 0.11) for number in range(40)))
        # A node that has just opened holds the first call for a moment, in case the actor is about to start.
        assert max(abs(place - number) for place, number in enumerate(begun)) <= 5
        outcomes = await asyncio.gather(*(in_a_block() for _ in range(100)), return_exceptions=True)
        assert outcomes.count("c") > 90


@pytest.mark.parametrize("repeat", [0, 1])
async def test_a_call_that_may_have_run_is_sent_again_only_with_repeat(repeat):
    async with SimCluster(3) as sim:
        await serve(sim, "b")
        running = asyncio.gather(pool_of(sim).with_(repeat=repeat).call(Worker.work, 1, 4), return_exceptions=True)
        await serve(sim, "c")
        sim.crash("b", reset=True)
        [outcome] = await running
        assert outcome == "c" if repeat else (type(outcome), outcome.executed) == (NodeDown, "maybe")
        assert begun == [1] * (1 + repeat)


async def test_a_stopping_node_fails_no_call():
    async with SimCluster(3) as sim:
        await serve(sim, "b", "c")
        burst = asyncio.gather(*(pool_of(sim).call(Worker.work, number) for number in range(100)))
        await asyncio.sleep(1)
        await sim.stop("b")
        await burst
        assert sorted(begun) == [*range(100)]


async def test_a_deadline_ends_the_wait_and_costs_no_other_call_any_time():
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        async with pool_of(sim).acquire() as ref:
            await ref.cast(Worker.note, 0)
            with deadline(1), pytest.raises(CallTimeout, match="before the deadline"):
                await pool_of(sim).call(Worker.work, 1)

        async with (pool := pool_of(sim, per_actor=2)).acquire():
            with deadline(0.5):
                await asyncio.sleep(1)
                with pytest.raises(CallTimeout):
                    await pool.call(Worker.work, 2)
            began = now()
            await pool.call(Worker.work, 3, 0)
        assert (begun, now() - began < 0.1) == ([0, 3], True)


@pytest.mark.parametrize("is_granted", [False, True])
async def test_a_cancelled_call_frees_its_place_even_if_it_has_just_got_an_actor(is_granted):
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        async with pool_of(sim).acquire():
            first, second = (asyncio.create_task(pool_of(sim).call(Worker.work, number)) for number in (1, 2))
            await asyncio.sleep(1)
            if not is_granted:
                first.cancel()
        first.cancel()
        assert (await second, begun) == ("b", [2])


async def test_waiting_calls_raise_when_their_node_closes():
    async with SimCluster(2) as sim:
        pool = pool_of(sim)
        waiting = asyncio.create_task(pool.call(Worker.work, 1))
        await sim.stop("a")
        for call_of_pool in (waiting, pool.call(Worker.work, 2)):
            with pytest.raises(UsageError, match="clos"):
                await call_of_pool


async def test_hooks_get_the_context_of_each_waiting_caller():
    sent = []

    def add_header(work):
        work.headers["task"] = asyncio.current_task().get_name()
        sent.append(work.headers["task"])

    async with SimCluster(2) as sim:
        await serve(sim, "b")
        hooks.on_send(add_header, kinds=["call"])
        try:
            await asyncio.gather(*(asyncio.create_task(pool_of(sim).call(Worker.work, 0), name=name) for name in "xyz"))
        finally:
            hooks.remove(add_header)
        assert sent == [*"xyz"]


async def test_mistakes_are_named_at_once_even_without_a_worker():
    async with SimCluster(2) as sim:
        services, pool, began = sim["a"].services, pool_of(sim), now()
        for mistake, text in [
            (lambda: services.pool("work", Worker), "subclass of GenServer"),
            (lambda: pool_of(sim, per_actor=0), "per_actor"),
            (lambda: pool_of(sim, accept_timeout=-1), "accept_timeout"),
            (lambda: pool.with_(repeat=True), "repeat"),
        ]:
            with pytest.raises(ConfigError, match=text):
                mistake()
        with pytest.raises(AttributeError, match="acquire"):
            _ = pool.proxy.note
        with pytest.raises(AttributeError, match="acquire"):
            _ = pool.cast
        with pytest.raises(UsageError, match="@cast"):
            await pool.call(Worker.note, 1)
        with pytest.raises(UnsupportedPayload, match="name of its resource"):
            await sim["a"].ref(Worker, "worker", on="b").send(pool)
        assert now() == began
