"""The status rows about handlers, locks, subscribers and unsaved state, in virtual time."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from clusterkit import Config, GenServer, call, cast
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.warning_rows import HeldLocks, SlowSubscribers, StuckHandlers, UnsavedState
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


class Mill(GenServer):
    turns: int = 0

    @cast
    async def hang(self) -> None:
        await asyncio.sleep(1_000)

    @call(timeout=100)
    async def grind(self) -> None:
        await asyncio.sleep(200)

    @call(concurrent=True)
    async def poll(self) -> None:
        await asyncio.sleep(1_000)

    @call
    async def turn(self) -> None:
        self.turns += 1


@pytest.fixture
async def node():
    async with SimCluster(1) as sim:
        yield sim["a"]


def problems(row, node, since=0.0, **thresholds):
    found = list(row(node).problems(since, Thresholds(**thresholds)))
    assert all(problem.harmless and problem.command for problem in found)
    return found


async def test_stuck_handlers_are_named_with_their_line(node):
    await (await node.start(Mill(), name="mill")).cast(Mill.hang)
    await node.actors(Mill, name="-mills")["ada"].hang()
    await asyncio.sleep(1)
    assert problems(StuckHandlers, node) == []
    assert len(problems(StuckHandlers, node, handler=0.5)) == 2
    await asyncio.sleep(10)
    plain, keyed = problems(StuckHandlers, node)
    assert (plain.command, keyed.command) == (("-d", "a", "actors"), ("actors", "--", "-mills"))
    assert "mill (Mill)" in plain.what
    assert "-mills['ada']" in keyed.what
    assert f"test_status_warnings.py:{Mill.hang.__code__.co_firstlineno + 2}" in keyed.why


@pytest.mark.parametrize("handler", [Mill.grind, Mill.poll])
async def test_a_handler_is_not_stuck_within_its_timeout(node, handler):
    mill = await node.start(Mill())
    calling = asyncio.create_task(mill.with_(timeout=100).call(handler))
    await asyncio.sleep(90)
    assert problems(StuckHandlers, node) == []
    assert len(problems(StuckHandlers, node, handler=60)) == 1
    with pytest.raises(TimeoutError):
        await calling
    await asyncio.sleep(1)
    [problem] = problems(StuckHandlers, node)
    assert handler.__name__ in problem.what


@pytest.mark.parametrize("config", [Config(), Config(voters=["a", "b", "c"])], ids=["file", "voters"])
async def test_a_lock_is_reported_by_its_holder_and_a_leader_is_not(config):
    async with SimCluster(3, config=config) as sim, AsyncExitStack() as stack:
        a, b = sim["a"], sim["b"]
        for lock in (a.elected("leader"), a.lock("-invoice 7"), b.semaphore("gpu", 2)):
            await stack.enter_async_context(lock)
        await asyncio.sleep(5)
        assert problems(HeldLocks, a) == []
        assert [problem.command for problem in problems(HeldLocks, a, lock=4)] == [("locks", "--free=-invoice 7")]
        assert [problem.command for problem in problems(HeldLocks, b, lock=4)] == [("locks", "--free=gpu")]
        assert [lock["name"] for lock in await b.locks.list() if lock["holders"][0].get("elected")] == ["leader"]
        await stack.aclose()
        assert problems(HeldLocks, a, lock=0) == []


async def test_a_subscriber_is_behind_until_it_reads(node):
    room = node.topic("room", history=5)
    await room.publish("history")
    await asyncio.sleep(100)
    async with room.subscribe(name="ada", limit=4) as messages:
        await room.publish(1)
        await asyncio.sleep(5)
        assert problems(SlowSubscribers, node) == []
        assert len(problems(SlowSubscribers, node, subscriber=4)) == 1
        await room.publish(2)
        [nearly_full] = problems(SlowSubscribers, node)
        assert ("'ada'" in nearly_full.what, nearly_full.command) == (True, ("-d", "a", "topics", "room"))
        for _ in range(3):
            await anext(messages)
        assert problems(SlowSubscribers, node, subscriber=0) == []


@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "disconnect"])
async def test_lost_messages_are_remembered_after_the_subscriber_ends(node, overflow):
    async with node.topic("room:*").subscribe(limit=2, overflow=overflow):
        for number in range(5):
            await node.topic("room:1").publish(number)
    await asyncio.sleep(1)
    [problem] = problems(SlowSubscribers, node)
    assert ("lost 3 messages" in problem.what, problem.command[-1]) == (True, "room:*")
    assert problems(SlowSubscribers, node, since=now()) == []


async def test_in_memory_state_is_reported(node):
    mills = node.actors(Mill)
    assert problems(UnsavedState, node) == []
    await mills["ada"].turn()
    [in_memory] = problems(UnsavedState, node)
    assert in_memory.command[:2] == ("store", "export")
