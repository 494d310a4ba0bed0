"""Several nodes share a pool's actors, and some of these are stuck, old or gone. `test_pool_law.py` adds load."""

import asyncio
from functools import partial

import pytest

from clusterkit import CallTimeout, GenServer, NoSuchMethod, call, cast, deadline, hooks
from clusterkit.core.gossip.members import PARENT_KEY
from clusterkit.core.gossip.protocol.detection import STALL_KEY
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.inbound import COMMAND_SERVER
from clusterkit.runtime import now
from clusterkit.services.registry.pool_waits import SERVICE
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation
begun = []


class OldWorker(GenServer):
    @call(timeout=500)
    async def long(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @call
    async def work(self, number: int, seconds: float = 0.1) -> str:
        begun.append(number)
        await asyncio.sleep(seconds)
        return self.node.id.name

    @call
    async def delegate(self) -> tuple[str, str]:
        return self.node.id.name, await self.node.services.pool(Worker, "work").call(Worker.work, 0)

    @cast
    async def hang(self) -> None:
        await asyncio.Event().wait()


class Worker(OldWorker):
    @call
    async def work(self, number: int, seconds: float = 0.1, *, is_new: bool = False) -> str:
        return await super().work(number, seconds)

    @call
    async def added(self, number: int, seconds: float = 0.1) -> str:
        return await self.work(number, seconds)


@pytest.fixture(autouse=True)
def _forget():
    begun.clear()


async def serve(sim, *names, kind=Worker):
    for name in names:
        await sim.run(name, sim[name].start(kind(), name="worker"))
        await sim.run(name, sim[name].services.register("worker", "work"))
    await asyncio.sleep(2)


def pool_of(sim, name="a", **options):
    return sim[name].services.pool(Worker, "work", **options)


def worker_on(sim, name):
    return sim["a"].ref(Worker, "worker", on=name)


async def soon(work):
    """Start a task, and let its call arrive."""
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0.05)
    return task


async def command(sim, name, *args, on="a"):
    return await sim[on].kernel.call(Address(None, COMMAND_SERVER), name, args, {}, 5)


async def seconds_to_fail(work, match):
    began = now()
    with pytest.raises(CallTimeout, match=match) as raised:
        await work
    assert raised.value.executed == "no"
    return round(now() - began)


# -- waiting in a mailbox


@pytest.mark.quick
async def test_the_calls_of_four_nodes_take_turns_at_one_actor():
    async with SimCluster(4) as sim:
        await serve(sim, "d")
        calls = (pool_of(sim, name).call(Worker.work, number, 3) for number, name in enumerate("abcd" * 3))
        assert await asyncio.gather(*calls) == ["d"] * 12
        assert [sorted(begun[at : at + 4]) for at in (0, 4, 8)] == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11]]


@pytest.mark.parametrize("host", ["a", "b"], ids=["local", "remote"])
@pytest.mark.parametrize(("seconds", "is_answered"), [(4.9, True), (5.6, False)])
async def test_a_call_has_its_timeout_from_when_it_starts(host, seconds, is_answered):
    async with SimCluster(2) as sim:
        await serve(sim, host)
        busy = await soon(worker_on(sim, host).call(Worker.long, 60.2))
        [outcome] = await asyncio.gather(pool_of(sim).call(Worker.work, 1, seconds), return_exceptions=True)
        assert outcome == host if is_answered else type(outcome) is CallTimeout
        await busy


@pytest.mark.parametrize(("host", "idle"), ["ab", "ba", "bc"])
async def test_a_queued_call_moves_to_an_idle_actor_and_that_is_no_failure(host, idle):
    async with SimCluster(3) as sim:
        await serve(sim, host)
        busy = await soon(worker_on(sim, host).call(Worker.long, 60))
        queued = await soon(pool_of(sim).call(Worker.work, 1))
        await serve(sim, idle)
        assert queued.result() == idle
        await busy
        await asyncio.sleep(1)
        assert begun == [1]
        assert not sim["a"].kernel.telemetry.call_failures.totals.total()


@pytest.mark.parametrize("way", ["a call", "a block"])
async def test_a_call_with_a_hook_keeps_its_place_in_a_mailbox(way):
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        busy = await soon(worker_on(sim, "b").call(Worker.long, 60))
        hook = hooks.on_send(lambda work: begun.append(work.name))
        try:
            if way == "a call":
                assert await pool_of(sim).call(Worker.work, 1) == "b"
            else:
                async with pool_of(sim).acquire() as ref:
                    assert await ref.call(Worker.work, 1) == "b"
        finally:
            hooks.remove(hook)
        await busy
        assert begun == ["work", 1]


@pytest.mark.parametrize("trouble", ["hangs", "is suspended", "stops"])
async def test_a_queued_call_leaves_an_actor_in_trouble_even_for_a_busy_one(trouble):
    async with SimCluster(3) as sim:
        await serve(sim, "b")
        own = sim["b"].ref(Worker, "worker")
        if trouble == "hangs":
            await own.cast(Worker.hang)
        elif trouble == "is suspended":
            await sim["b"].suspend(own)
        else:
            await soon(asyncio.gather(own.call(Worker.long, 60), return_exceptions=True))
        queued = await soon(pool_of(sim).call(Worker.work, 1))

        await sim.run("c", sim["c"].start(Worker(), name="worker"))
        busy = await soon(worker_on(sim, "c").call(Worker.long, 20))
        await sim.run("c", sim["c"].services.register("worker", "work"))
        stopping = await soon(sim.stop("b") if trouble == "stops" else asyncio.sleep(0))
        await asyncio.sleep(8)
        assert len(sim["c"].kernel.find("worker")) == 1
        assert (await queued, begun) == ("c", [1])
        await asyncio.gather(busy, stopping)


@pytest.mark.parametrize("owner", ["its caller", "its handler"])
async def test_an_actor_is_not_stuck_within_the_long_timeout_of_its_running_call(owner):
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        if owner == "its caller":
            running = worker_on(sim, "b").with_(timeout=100).call(Worker.work, 0, 60)
        else:
            running = worker_on(sim, "b").with_(timeout=1).call(Worker.long, 60)
        busy = await soon(asyncio.gather(running, return_exceptions=True))
        assert await pool_of(sim).call(Worker.work, 1) == "b"
        await busy


async def test_an_actor_that_has_long_been_idle_is_not_stuck():
    """A node that has stalled reads a call and the request about it together, before the actor can start that call."""
    async with SimCluster(1) as sim:
        await serve(sim, "a")
        await asyncio.sleep(60)
        assert not sim["a"].services._pools.mailboxes._is_stuck(sim["a"].kernel.find("worker"), 5)


async def test_an_actor_that_is_offered_again_is_no_longer_avoided():
    async with SimCluster(3) as sim:
        await serve(sim, "c")
        busy = await soon(pool_of(sim).call(Worker.long, 60))
        await serve(sim, "b")
        await sim["b"].suspend(own := sim["b"].ref(Worker, "worker"))
        waiting = await soon(pool_of(sim).call(Worker.work, 1))
        await asyncio.sleep(1)
        await sim.run("b", sim["b"].stop(own, drain=False))
        await serve(sim, "b")
        assert waiting.result() == "b"
        await busy


async def test_a_call_of_an_earlier_session_with_the_same_number_is_not_taken_back():
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        await sim["b"].suspend(sim["b"].ref(Worker, "worker"))
        called = await soon(worker_on(sim, "b").call(Worker.work, 1))
        queued = next(iter(sim["b"].kernel.find("worker")._user))
        look = partial(sim["a"].kernel.call, Address(sim["b"].id, SERVICE), "look")
        arguments = "worker", queued.number, 5, 5, ["stuck"]

        session, queued.session = queued.session, None
        assert await look(arguments, {}, 5) == ["taken", False]
        queued.session = session
        assert await look(arguments, {}, 5) == ["stuck", True]
        called.cancel()


async def test_no_call_starves_beside_a_stuck_actor():
    async def user(name):
        for _ in range(40):
            with deadline(10):
                await pool_of(sim, name).call(Worker.work, 1, 0.15)

    async with SimCluster(4) as sim:
        await serve(sim, "c", "d")
        await worker_on(sim, "c").cast(Worker.hang)
        await asyncio.sleep(6)
        await asyncio.gather(*(sim.run(name, user(name)) for name in "abcd" * 4))


async def test_blocks_avoid_a_stuck_actor_and_calls_return_to_it_when_it_recovers():
    async def in_a_block():
        async with pool_of(sim).acquire() as ref:
            return await ref.call(Worker.work, 1)

    async with SimCluster(3) as sim:
        await serve(sim, "b", "c")
        await sim["b"].suspend(own := sim["b"].ref(Worker, "worker"))
        outcomes = [(await asyncio.gather(in_a_block(), return_exceptions=True))[0] for _ in range(100)]
        assert outcomes.count("c") >= 97
        await sim["b"].resume(own)
        await asyncio.sleep(5)
        assert {await pool_of(sim).call(Worker.work, 2) for _ in range(20)} == {"b", "c"}


async def test_a_call_times_out_behind_the_only_actor_once_that_is_stuck():
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        await worker_on(sim, "b").cast(Worker.hang)
        await asyncio.sleep(6)
        began = now()
        with pytest.raises(CallTimeout):
            await pool_of(sim).with_(timeout=2).call(Worker.work, 1)
        assert round(now() - began) == 2


async def test_a_call_that_a_starting_node_holds_is_looked_after_once_its_actor_runs():
    async with SimCluster(2) as sim:
        await sim.run("b", sim["b"].services.register("worker", "work"))
        await sim["a"].services.wait_for("work")
        with sim["b"].kernel.inbound.starting.during():
            calls = [await soon(pool_of(sim, per_actor=3).call(Worker.work, number, 2.5)) for number in range(3)]
            await asyncio.sleep(1)
            await sim.run("b", sim["b"].start(Worker(), name="worker"))
        assert await asyncio.gather(*calls) == ["b"] * 3


@pytest.mark.parametrize("sent", [("look", ("worker", "1")), ("idle", ()), ("other", ())])
async def test_an_unreadable_request_is_refused(sent):
    async with SimCluster(2) as sim:
        with pytest.raises(TypeError, match="cannot read"):
            await sim["a"].kernel.call(Address(sim["b"].id, SERVICE), *sent, {}, 5)


# -- a child that computes on its event loop


async def serve_as_child(sim, name):
    sim[name].ring.own_metadata.put_all({PARENT_KEY: str(sim["a"].id), STALL_KEY: 300})
    await serve(sim, name)
    assert await pool_of(sim).call(Worker.work, 0) == name


async def test_a_child_that_was_given_up_on_gets_calls_again_when_it_answers():
    async with SimCluster(3) as sim:
        await serve_as_child(sim, "b")
        sim.pause("b")
        (await soon(pool_of(sim).call(Worker.work, 1))).cancel()
        await serve(sim, "c")
        assert await asyncio.gather(*(pool_of(sim).call(Worker.work, 2) for _ in range(5))) == ["c"] * 5
        sim.resume("b")
        await asyncio.sleep(0.1)
        assert {*await asyncio.gather(*(pool_of(sim).call(Worker.work, 3) for _ in range(2)))} == {"b", "c"}


async def test_among_silent_children_a_call_goes_to_the_one_that_was_heard_last():
    async with SimCluster(3) as sim:
        await serve_as_child(sim, "b")
        sim["c"].ring.own_metadata.put_all({PARENT_KEY: str(sim["a"].id), STALL_KEY: 300})
        await serve(sim, "c")
        sim.pause("b")
        for _ in range(6):
            sim.pause("c")
            await asyncio.sleep(8)
            called = await soon(pool_of(sim).call(Worker.work, 1))
            sim.resume("c")
            assert await called == "c"
        sim.resume("b")


@pytest.mark.parametrize(("seconds", "is_answered"), [(4.4, True), (5.6, False)])
async def test_a_call_has_its_timeout_from_when_a_silent_child_answers(seconds, is_answered):
    async with SimCluster(5) as sim:
        await serve_as_child(sim, "e")
        sim.pause("e")
        called = asyncio.gather(pool_of(sim).call(Worker.work, 1, seconds), return_exceptions=True)
        await asyncio.sleep(14)  # as for one call of each of the other three nodes
        sim.resume("e")
        [outcome] = await called
        assert outcome == "e" if is_answered else type(outcome) is CallTimeout


@pytest.mark.parametrize(("callers", "limit", "expected"), [(1, 100, 5), (4, 100, 20), (4, 7, 7)])
async def test_a_child_that_stays_silent_gets_one_timeout_for_each_calling_node(callers, limit, expected):
    async with SimCluster(callers + 1) as sim:
        await serve_as_child(sim, "b")
        sim.pause("b")
        began = now()
        with deadline(limit), pytest.raises(CallTimeout):
            await pool_of(sim).call(Worker.work, 1)
        assert round(now() - began) == expected
        sim.resume("b")


# -- actors that cannot take a call


@pytest.mark.parametrize(
    ("method", "args", "kwargs"),
    [(Worker.added, (), {}), (Worker.added, (0.1,), {}), (Worker.work, (), {"is_new": True})],
    ids=["a method with one argument", "a method with two arguments", "a parameter"],
)
async def test_calls_pass_an_actor_that_lacks_something_and_keep_their_order(method, args, kwargs):
    async with SimCluster(3) as sim:
        await serve(sim, "b", kind=OldWorker)
        await serve(sim, "c")
        calls = (pool_of(sim).call(method, number, *args, **kwargs) for number in range(100))
        assert await asyncio.gather(*calls) == ["c"] * 100
        assert begun[2:] == sorted(begun[2:])


async def test_a_call_that_waits_for_an_able_actor_does_not_hold_up_the_others():
    async with SimCluster(3) as sim:
        await serve(sim, "c")
        busy = await soon(pool_of(sim).call(Worker.long, 60))
        await serve(sim, "b", kind=OldWorker)
        new, misspelt = [await soon(pool_of(sim).call(name, 1)) for name in ("added", "wrok")]
        began = now()
        assert (await pool_of(sim).call(Worker.work, 2), round(now() - began, 1)) == ("b", 0.1)
        assert await asyncio.gather(busy, new) == [None, "c"]
        with pytest.raises(NoSuchMethod):
            await misspelt


async def test_a_backlog_of_a_new_method_does_not_hold_up_the_others():
    async with SimCluster(3) as sim:
        await serve(sim, "b", kind=OldWorker)
        await serve(sim, "c")
        backlog = await soon(asyncio.gather(*(pool_of(sim).call(Worker.added, number) for number in range(300))))
        with deadline(2):
            assert await pool_of(sim).call(Worker.work, -1) == "b"
        assert await backlog == ["c"] * 300


async def test_a_call_ends_if_the_only_able_actor_refuses_it_while_the_others_are_busy():
    async with SimCluster(3) as sim:
        await sim.run("c", sim["c"].services.register("worker", "work"))  # without such an actor
        await serve(sim, "b", kind=OldWorker)
        missing = await soon(pool_of(sim, accept_timeout=3).call(Worker.added, 1))
        for _ in range(50):
            await pool_of(sim).call(Worker.work, 2)
        assert type(missing.exception()) is NoSuchMethod


async def test_an_actor_that_calls_its_pool_gets_another_actor():
    async with SimCluster(3) as sim:
        await serve(sim, "b", "c")
        assert {await pool_of(sim).call(Worker.delegate) for _ in range(20)} == {("b", "c"), ("c", "b")}


# -- accept_timeout


@pytest.mark.parametrize(("accept_timeout", "expected"), [(3, 3), (float("inf"), 30)])
async def test_blocks_that_wait_for_their_own_pool_fail_and_name_the_mistake(accept_timeout, expected):
    async def nested():
        async with pool.acquire():
            await asyncio.sleep(0)
            await pool.call(Worker.work, 1)

    async with SimCluster(2) as sim:
        await serve(sim, "b")
        pool = pool_of(sim, accept_timeout=accept_timeout)
        assert await seconds_to_fail(nested(), "a block of acquire") == expected
        assert await pool.call(Worker.work, 2) == "b"


async def in_a_group(work):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(work)
            group.create_task(asyncio.sleep(1))
    except* CallTimeout as errors:
        raise errors.exceptions[0] from None


async def with_wait(work, **options):
    [done], _ = await asyncio.wait([asyncio.create_task(work)], **options)
    await done


async def as_completed(work):
    for first in asyncio.as_completed([work, asyncio.sleep(0)]):
        await first


async def in_a_generator(way, work):
    async def inner():
        yield await way(work)

    async def outer():
        async for item in inner():
            yield item

    async for _ in outer():
        pass


WAYS = {
    "gather": lambda work: asyncio.gather(work, asyncio.sleep(1)),
    "TaskGroup": in_a_group,
    "create_task": asyncio.create_task,
    "wait_for": lambda work: asyncio.wait_for(asyncio.create_task(work), 500),
    "shield": asyncio.shield,
    "wait": with_wait,
    "wait for the first": partial(with_wait, return_when=asyncio.FIRST_COMPLETED),
    "as_completed": as_completed,
    "tasks in tasks": lambda work: asyncio.gather(in_a_group(with_wait(work))),
    "TaskGroup in a generator": partial(in_a_generator, in_a_group),
    "wait in a generator": partial(in_a_generator, with_wait),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("inner", ["a call", "a block"])
async def test_a_block_that_waits_for_its_pool_through_other_tasks_fails_too(way, inner):
    async def use():
        if inner == "a call":
            await pool.call(Worker.work, 1)
        async with pool.acquire():
            pass

    async def nested():
        async with pool.acquire():
            await WAYS[way](use())

    async with SimCluster(1) as sim:
        await serve(sim, "a")
        pool = pool_of(sim, accept_timeout=float("inf"))
        assert await seconds_to_fail(nested(), "a block of acquire") == 30
        assert await pool.call(Worker.work, 2) == "a"


async def test_a_block_that_waits_for_its_pool_is_served_when_another_block_ends():
    async def hold():
        async with pool_of(sim, per_actor=2).acquire():
            await asyncio.sleep(80)

    async with SimCluster(1) as sim:
        await serve(sim, "a")
        async with pool_of(sim, per_actor=2).acquire():
            other = await soon(hold())
            assert await asyncio.gather(pool_of(sim, per_actor=2).call(Worker.work, 1), other) == ["a", None]


@pytest.mark.parametrize("way", ["an open TaskGroup", "the first of two", "a short wait"])
async def test_a_task_that_its_block_can_do_without_waits_for_the_pool(way):
    async with SimCluster(1) as sim:
        await serve(sim, "a")
        async with asyncio.TaskGroup() as group, pool_of(sim).acquire() as ref:
            later = group.create_task(pool_of(sim).call(Worker.work, 1))
            own = group.create_task(ref.call(Worker.long, 80))
            if way == "the first of two":
                await asyncio.wait([later, own], return_when=asyncio.FIRST_COMPLETED)
            elif way == "a short wait":
                await asyncio.wait([later], timeout=5)
            await own
        assert later.result() == "a"


async def test_a_block_that_calls_its_pool_ends_although_a_stuck_actor_is_free():
    async with SimCluster(3) as sim:
        await serve(sim, "b")
        async with pool_of(sim).acquire():
            await serve(sim, "c")
            await worker_on(sim, "c").cast(Worker.hang)
            assert await seconds_to_fail(pool_of(sim).call(Worker.work, 1), "a block of acquire") < 40


@pytest.mark.parametrize("work", ["short calls", "a long call", "no call"])
async def test_a_task_of_a_block_waits_for_the_pool_while_the_block_works(work):
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        async with pool_of(sim).acquire() as ref:
            later = await soon(pool_of(sim).call(Worker.work, 1))
            if work == "short calls":
                for _ in range(20):
                    await ref.call(Worker.work, 0, 4)
            elif work == "a long call":
                await ref.call(Worker.long, 80)
            else:
                await asyncio.sleep(80)  # as while it reads a stream
        assert await later == "b"


async def test_accept_timeout_runs_from_when_the_actor_of_a_held_block_is_gone():
    async def hold():
        async with pool_of(sim).acquire():
            await asyncio.sleep(100)

    async def withdraw():
        await asyncio.sleep(40)
        await sim.run("b", sim["b"].services.deregister("worker"))

    async with SimCluster(2) as sim:
        await serve(sim, "b")
        others = await soon(asyncio.gather(hold(), withdraw()))
        assert await seconds_to_fail(pool_of(sim, accept_timeout=10).call(Worker.work, 1), "no reachable") == 50
        await others


async def test_a_short_accept_timeout_holds_behind_a_long_one():
    async with SimCluster(1) as sim:
        calls = (pool_of(sim, accept_timeout=seconds).call(Worker.work, 1) for seconds in (60, 2, 9))
        assert await asyncio.gather(*(seconds_to_fail(one, "no reachable") for one in calls)) == [60, 2, 9]


async def test_accept_timeout_ends_a_backlog_whose_actors_are_stuck():
    async with SimCluster(3) as sim:
        await serve(sim, "b", "c")
        for name in "bc":
            await worker_on(sim, name).cast(Worker.hang)
        await asyncio.sleep(6)
        calls = (pool_of(sim).call(Worker.work, number) for number in range(200))
        assert {*await asyncio.gather(*(seconds_to_fail(one, "is stuck") for one in calls))} <= {30, 31}


async def test_a_long_call_keeps_the_pool_busy_although_its_actor_had_refused_it():
    async with SimCluster(2) as sim:
        await sim.run("b", sim["b"].services.register("worker", "work"))
        await asyncio.sleep(2)
        calls = await soon(asyncio.gather(*(pool_of(sim).call(Worker.long, 60) for _ in range(2))))
        await asyncio.sleep(2)
        await serve(sim, "b")
        assert await calls == [None, None]


# -- what an operator sees


async def pool_gauges(sim):
    samples = await command(sim, "metrics")
    return [dict(samples[f"clusterkit_pool_{name}"]).get("work") for name in ("waiting_calls", "lacks_actors")]


async def failures(sim):
    rows = (await command(sim, "status"))["rows"]
    return [(row["name"], problem["why"]) for row in rows for problem in row["problems"] if not problem["harmless"]]


async def test_the_backlog_is_counted_on_its_node_and_listed_by_every_member():
    async with SimCluster(3) as sim:
        await serve(sim, "c")
        assert (pool_of(sim).waiting, await pool_gauges(sim), await command(sim, "pools")) == (0, [0, 0], [])
        calls = [await soon(pool_of(sim, name).call(Worker.long, 10)) for name in "aaabbbb"]
        await asyncio.sleep(1)

        # The first call of b waits in the mailbox.
        assert (pool_of(sim).waiting, pool_of(sim, "b").waiting, await pool_gauges(sim)) == (2, 4, [2, 0])
        listed = [[*row.values()] for row in await command(sim, "pools", on="c")]
        assert listed == [["b", "work", 4], ["a", "work", 2]]
        await asyncio.gather(*calls)
        assert (pool_of(sim, "b").waiting, await failures(sim)) == (0, [])


async def test_many_offered_resources_do_not_multiply_the_gauges_or_hide_a_backlog():
    async with SimCluster(2) as sim:
        for number in range(100):
            await sim["b"].services.register("shards", f"tenant-{number}")
        await serve(sim, "b")
        await sim.settle()
        assert len((await command(sim, "metrics"))["clusterkit_pool_waiting_calls"]) == 50

        calls = [await soon(pool_of(sim).call(Worker.long, 10)) for _ in range(3)]
        await asyncio.sleep(1)
        assert await pool_gauges(sim) == [2, 0]
        await asyncio.gather(*calls)


@pytest.mark.parametrize("limit", ["accept_timeout", "deadline", "cancellation"])
async def test_status_fails_while_a_pool_has_no_actors(limit):
    async with SimCluster(2) as sim:
        with pytest.raises((CallTimeout, TimeoutError)), deadline(1 if limit == "deadline" else 100):
            await asyncio.wait_for(pool_of(sim).call(Worker.work, 1), 1 if limit == "cancellation" else 100)
        [(row, why)] = await failures(sim)
        assert (row, "services.register" in why, await pool_gauges(sim)) == ("pools", True, [0, 1])
        await serve(sim, "b")
        assert (await failures(sim), await pool_gauges(sim)) == ([], [0, 0])
        await sim.stop("b")
        assert await failures(sim) == []


@pytest.mark.parametrize("calls", [1, 20])
@pytest.mark.parametrize("end", ["an answer", "a quiet minute"])
async def test_status_fails_while_the_only_actor_is_stuck(calls, end):
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        await sim["b"].suspend(own := sim["b"].ref(Worker, "worker"))
        await asyncio.gather(*(pool_of(sim).call(Worker.work, 1) for _ in range(calls)), return_exceptions=True)
        [(row, why)] = await failures(sim)
        assert (row, "is stuck" in why) == ("pools", True)

        await asyncio.sleep(1)
        await sim["b"].resume(own)
        await (pool_of(sim).call(Worker.work, 2) if end == "an answer" else asyncio.sleep(60))
        assert (await failures(sim), 1 in begun) == ([], False)


async def test_a_deadline_behind_busy_actors_is_counted_but_fails_no_status():
    async with SimCluster(2) as sim:
        await serve(sim, "b")
        busy = await soon(pool_of(sim).call(Worker.long, 9))
        with deadline(1), pytest.raises(CallTimeout):
            await pool_of(sim).call(Worker.work, 1)
        assert (await failures(sim), sim["a"].kernel.telemetry.call_failures.totals["CallTimeout"]) == ([], 1)
        await busy
