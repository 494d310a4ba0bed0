"""A node that leaves or closes stops being chosen, and lets its program hand over. Snapshots of the hash ring."""

import asyncio
from contextlib import nullcontext, suppress
from dataclasses import asdict

import pytest

from clusterkit import CallError, EmptyRing, GenServer, NoOffer, NotHandedOver, RingChanged, UsageError, call, cast, job
from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster

pytestmark = pytest.mark.simulation
KEYS = [str(number) for number in range(200)]
DEPARTURES = {
    "leave": lambda node: node.ring.leave(),
    "close": lambda node: node.aclose(),
    "close and stay a member": lambda node: node.aclose(leave=False),
}


class Echo(GenServer):
    @call
    async def name(self) -> str:
        return self.node.id.name


async def with_echo(node):
    await node.start(Echo(), name="echo")


def owners(ring):
    return {ring.find(key, alive=True).name for key in KEYS}


@pytest.mark.parametrize("how", DEPARTURES)
async def test_the_callback_runs_once_when_all_members_name_the_new_owners_and_links_work(how):
    seen = []
    async with SimCluster(3, app=with_echo) as sim:
        a, _, c = nodes = [sim[name] for name in "abc"]

        async def hand_over():
            c.ring.set_ready(True)  # as a health check does
            seen.append([owners(node.ring) for node in nodes])
            seen.append({node.name for node in c.ring.snapshot(alive=True).nodes})
            await asyncio.sleep(4)
            seen.append(await c.ref(Echo, "echo", on="a").call(Echo.name))
            seen.append(await a.ref(Echo, "echo", on="c").call(Echo.name))

        c.ring.before_leave(hand_over)
        c.ring.before_leave(hand_over)()
        await sim.run("c", DEPARTURES[how](c))
        await sim.stop("c")
    assert seen == [[{"a", "b"}] * 3, {"a", "b"}, "a", "c"]


@pytest.mark.parametrize("how", DEPARTURES)
async def test_a_callback_that_fails_or_hangs_is_logged_and_harms_no_other(how, caplog):
    done = []

    async def fails():
        raise OSError("no disk")

    async def hangs():
        await asyncio.Event().wait()

    async def works():
        await asyncio.sleep(8)
        done.append(True)

    async with SimCluster(2) as sim:
        for callback in (fails, hangs, works):
            sim["b"].ring.before_leave(callback)
        began = now()
        with pytest.raises(NotHandedOver, match=r"fails raised OSError.*hangs") if how == "leave" else nullcontext():
            await sim.run("b", DEPARTURES[how](sim["b"]))
        assert 10 <= now() - began < 11
    assert done
    assert "fails of b failed" in caplog.text
    assert "hangs of b did not finish within 10 s" in caplog.text


@pytest.mark.parametrize("how", DEPARTURES)
@pytest.mark.parametrize("writes", [50, 500])
async def test_the_callback_follows_the_accepted_writes_or_the_log_says_that_it_could_not(how, writes, caplog):
    rows, seen = [], []

    class Shard(GenServer):
        @cast
        async def put(self) -> None:
            await asyncio.sleep(0.1)
            rows.append(1)

    async with SimCluster(2) as sim:
        shard = await sim["b"].start(Shard(), name="shard")
        sim["b"].ring.before_leave(lambda: asyncio.sleep(0, seen.append(len(rows))))
        for _ in range(writes):
            await shard.cast(Shard.put)
        began = now()
        if (how, writes) == ("leave", 500):
            with pytest.raises(NotHandedOver):
                await sim["b"].ring.leave()
            assert not seen
            return
        await sim.run("b", DEPARTURES[how](sim["b"]))
        assert now() - began <= 12.1
    assert (seen == [writes]) == (writes == 50) == ("actor shard of b is still busy" not in caplog.text)


async def test_a_leave_answers_accepted_calls_and_does_not_wait_for_its_own_caller():
    class Slow(GenServer):
        @call
        async def answer(self) -> int:
            await asyncio.sleep(1)
            return 7

        @call
        async def leave(self) -> float:
            began = now()
            await self.node.ring.leave()
            return now() - began

    async with SimCluster(2) as sim:
        await sim["b"].start(Slow(), name="slow")
        answer = asyncio.create_task(sim["a"].ref(Slow, "slow", on="b").call(Slow.answer))
        await asyncio.sleep(0.1)
        assert await (await sim["b"].start(Slow())).call(Slow.leave) < 1.5
        assert await answer == 7


async def test_the_timeout_of_a_leave_limits_the_callbacks():
    async with SimCluster(2) as sim:
        sim["b"].ring.before_leave(asyncio.Event().wait)
        began = now()
        with pytest.raises(NotHandedOver):
            await sim["b"].ring.leave(timeout=1)
        assert 1 <= now() - began < 2
        await sim.settle(strict=True)
        assert owners(sim["a"].ring) == {"a", "b"}
        await sim["b"].ring.leave(timeout=0)
        assert not sim["b"].ring.id


@pytest.mark.parametrize("other", ["has left", "is cut off", "has crashed", "is not ready"])
async def test_a_node_leaves_with_its_rows_if_no_member_could_take_them(other):
    async with SimCluster(2) as sim:
        sim["b"].ring.before_leave(asyncio.Event().wait)
        await sim["b"].store("rows", copies=1).put_many(dict.fromkeys(KEYS, 1))
        match other:
            case "has left":
                await sim.stop("a")
            case "is cut off":
                sim.partition("a", "b")
            case "has crashed":
                sim.crash("a")
            case "is not ready":
                sim["a"].ring.set_ready(False)
        await sim["b"].ring.leave()
        assert not sim["b"].ring.id


@pytest.mark.parametrize("is_durable", [False, True])
async def test_a_leave_whose_store_has_not_moved_fails_and_loses_nothing(is_durable, tmp_path, caplog):
    async with SimCluster(2, conditions=Conditions(latency=0.1), state_dir=tmp_path if is_durable else None) as sim:
        rows = sim["a"].store("rows", copies=1).with_(timeout=60)
        await rows.put_many(dict.fromkeys(KEYS, 1))
        await asyncio.sleep(10)
        with pytest.raises(NotHandedOver, match="partitions of the store"):
            await sim["b"].ring.leave(timeout=0.7)
        assert await rows.get_many(KEYS) == dict.fromkeys(KEYS, 1)
        await sim["b"].ring.leave()
        await sim.stop("b")
        assert await rows.get_many(KEYS) == dict.fromkeys(KEYS, 1)
    assert "without having handed over" not in caplog.text


class Counter(GenServer):
    count: int = 0

    @cast
    async def add(self, pause: float) -> None:
        self.count += await asyncio.sleep(pause, 1)

    @call(timeout=60)
    async def read(self, pause: float = 0) -> int:
        return await asyncio.sleep(pause, self.count)


async def with_counters(node):
    node.actors(Counter)


async def test_a_leave_waits_for_its_casts_to_actors_by_key(caplog):
    async with SimCluster(3, app=with_counters) as sim:
        for number in range(60):
            await sim["c"].actors(Counter)[KEYS[number % 3]].add(0.3)
        await sim["c"].ring.leave()
        assert [await sim["a"].actors(Counter)[key].read() for key in KEYS[:3]] == [20] * 3
    assert not caplog.text


async def test_a_leave_fails_while_an_actor_by_key_cannot_move():
    async with SimCluster(2, app=with_counters) as sim:
        counters = sim["a"].actors(Counter)
        key = next(key for key in KEYS if counters.owner(key).name == "b")
        reading = asyncio.create_task(counters[key].read(15))
        await asyncio.sleep(1)
        with pytest.raises(NotHandedOver, match="1 actors by key"):
            await sim["b"].ring.leave()
        assert await reading == 0
        await sim["b"].ring.leave()


async def test_a_close_without_draining_runs_no_callback_and_a_callback_must_be_callable():
    seen = []
    async with SimCluster(2) as sim:
        with pytest.raises(UsageError, match="before_leave"):
            sim["b"].ring.before_leave("later")
        sim["b"].ring.before_leave(lambda: asyncio.sleep(0, seen.append(1)))
        await sim.run("b", sim["b"].aclose(drain=False))
    assert not seen


async def test_a_node_is_chosen_again_after_a_cancelled_leave_and_after_joining_again():
    async with SimCluster(2) as sim:
        a, b = sim["a"].ring, sim["b"].ring
        remove = b.before_leave(asyncio.Event().wait)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(b.leave(), 1)
        await b.converged()
        assert owners(a) == owners(b) == {"a", "b"}
        remove()
        await b.leave()
        assert owners(b) == {"b"}
        await sim.run("b", b.join("simulation", [sim.address("a")]))
        await sim.settle(strict=True)
        assert owners(a) == owners(b) == {"a", "b"}


async def test_the_last_usable_member_stays_the_owner():
    seen = []
    async with SimCluster(2) as sim:
        sim["a"].ring.set_ready(False)
        await sim.settle(strict=True)
        rings = [sim["a"].ring, sim["b"].ring]
        rings[1].before_leave(lambda: asyncio.sleep(0, seen.extend(map(owners, rings))))
        await sim.stop("b")
    assert seen == [{"b"}, {"b"}]


async def test_members_that_close_together_each_fall_back_on_themselves():
    seen = {}
    async with SimCluster(2) as sim:
        for node in sim.running:

            async def note(node=node):
                await asyncio.sleep(0.1)
                seen[node.id.name] = owners(node.ring), list(node.ring.snapshot(alive=True).weights)
                await asyncio.sleep(0.1)

            node.ring.before_leave(note)
        await asyncio.gather(sim.stop("a"), sim.stop("b"))
    assert seen == {"a": ({"a"}, ["a"]), "b": ({"b"}, ["b"])}


async def test_services_stay_usable_for_jobs_handlers_and_members_that_have_no_other():
    seen = []

    class Late(GenServer):
        @call
        async def find(self) -> str:
            await asyncio.sleep(4)
            return self.node.services.resolve("rare").peer.name

    @job
    async def look():
        await asyncio.sleep(1)
        seen.extend((owners(node.ring), node.services.resolve("rare").peer.name) for node in (a, b))
        seen.append({a.services.resolve("common", "ring", key=key).peer.name for key in KEYS})

    async with SimCluster(2, app=with_echo) as sim:
        a, b = sim["a"], sim["b"]
        for node, resource in ((a, "common"), (b, "common"), (b, "rare")):
            await node.services.register("echo", resource)
        late = await b.start(Late())
        b.jobs.work(look)
        await b.jobs.enqueue(look)
        found = asyncio.create_task(late.call(Late.find))
        await asyncio.sleep(0.5)
        await sim.stop("b")
        assert await found == "b"
        for node in (a, b):
            with pytest.raises(NoOffer):
                node.services.resolve("rare")
    assert seen == [({"a"}, "b"), ({"a"}, "b"), {"a"}]


async def test_a_snapshot_names_the_owners_of_its_moment_and_is_the_callers_own():
    async with SimCluster(3) as sim:
        ring = sim["a"].ring
        await ring.update("b", weight=3)
        sim["c"].ring.set_ready(False)
        await sim.settle(strict=True)
        snapshots = {alive: ring.snapshot(alive=alive) for alive in (False, True)}
        expected = {alive: [ring.find(key, alive=alive) for key in KEYS] for alive in snapshots}
        ring.snapshot().remove("a")
        assert [ring.find(key) for key in KEYS] == expected[False]
        await sim.stop("b")
        ring.set_ready(False)
        assert {alive: [one.find(key) for key in KEYS] for alive, one in snapshots.items()} == expected
        with pytest.raises(EmptyRing):
            ring.snapshot(alive=True).find("key")


async def test_each_event_has_the_rings_before_and_after_it():
    events = []
    async with SimCluster(2) as sim:
        ring = sim["a"].ring
        ring.on(RingChanged, events.append)
        await sim.start("c")
        await sim.restart("b")
        await sim.settle(strict=True)
        members = ring.nodes
        await sim.stop("c")
        await sim.settle(strict=True)
        joined, left = events
    assert [sorted(one.weights) for one in (joined.before, joined.after, left.after)] == [[*"ab"], [*"abc"], [*"ab"]]
    assert sorted(left.before.nodes, key=str) == members  # with the new incarnation of b
    assert left.moved == left.before.diff(left.after).fraction
    assert left == RingChanged(left.moved)
    assert asdict(left) == {"moved": left.moved}  # so a program can log it as JSON
    assert hash(left) == hash(RingChanged(left.moved))
    assert repr(left) == f"RingChanged(moved={left.moved})"
    assert RingChanged.__match_args__ == ("moved",)


class Slow(GenServer):
    def __init__(self):
        self.handled = 0

    @call(timeout=60)
    async def work(self, seconds: float) -> None:
        self.handled += await asyncio.sleep(seconds, 1)

    @call(concurrent=True, timeout=60)
    async def wait(self, seconds: float) -> str:
        return await asyncio.sleep(seconds, "done")


async def test_a_leave_fails_before_its_callbacks_while_accepted_messages_are_queued():
    seen = []
    async with SimCluster(2) as sim:
        slow = await sim["b"].start(actor := Slow(), name="slow")
        sim["b"].ring.before_leave(lambda: seen.append(actor.handled))
        calls = asyncio.gather(*(slow.call(Slow.work, 0.5) for _ in range(30)))
        await asyncio.sleep(0.1)
        with pytest.raises(NotHandedOver, match="slow still had queued messages"):
            await sim["b"].ring.leave()
        await sim["b"].ring.leave()
        await calls
    assert seen == [30]


@pytest.mark.parametrize("how", DEPARTURES)
async def test_a_slow_concurrent_call_gets_its_reply(how):
    async with SimCluster(2) as sim:
        await sim["b"].start(Slow(), name="slow")
        waiting = asyncio.create_task(sim["a"].ref(Slow, "slow", on="b").call(Slow.wait, 7))
        await asyncio.sleep(0.1)
        await sim.run("b", DEPARTURES[how](sim["b"]))
        assert await waiting == "done"


async def test_steady_callers_prolong_a_close_only_by_the_calls_that_it_finds():
    async def keep_calling():
        with suppress(CallError):
            while True:
                await sim["a"].ref(Slow, "slow", on="b").call(Slow.work, 2)

    async with SimCluster(2) as sim:
        await sim["b"].start(actor := Slow(), name="slow")
        callers = asyncio.gather(keep_calling(), keep_calling())
        await asyncio.sleep(1)
        await sim.stop("b")
        await callers
    assert actor.handled <= 4
