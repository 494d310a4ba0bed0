"""Errors in the tasks of an actor: inside a `TaskGroup` under ``crash_on``, and while a turn is running."""

import asyncio
from functools import partial

import pytest

from clusterkit import CallTimeout, Child, GenServer, Stop, call, cast
from clusterkit.node.admin.status.warning_rows import StuckHandlers, Thresholds
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from tests.simulation.actors.test_overdue_stops import Tree

pytestmark = pytest.mark.simulation


async def fail(error, groups=0):
    if not groups:
        raise error
    async with asyncio.TaskGroup() as group:
        group.create_task(fail(error, groups - 1))


FAILURES = {
    "group": lambda: fail(ConnectionError(), 1),
    "nested": lambda: fail(ConnectionError(), 2),
    "unlisted": lambda: fail(ValueError(), 1),
    "own group": lambda: fail(ExceptionGroup("handled", [ConnectionError()])),
}
CRASHES = ("group", "nested")


class Account(GenServer):
    crash_on = (OSError,)
    balance: int = 100

    @call
    async def pay(self, failure: str) -> None:
        self.balance -= 30
        await FAILURES[failure]()

    @call
    async def read(self) -> int:
        return self.balance


async def test_this_python_marks_the_error_of_a_task_group_with_the_known_message():
    with pytest.raises(ExceptionGroup) as caught:
        await fail(OSError(), 1)
    assert (caught.type, caught.value.message) == (ExceptionGroup, "unhandled errors in a TaskGroup")


@pytest.mark.parametrize("is_idempotent", [False, True])
@pytest.mark.parametrize("failure", FAILURES)
async def test_crash_on_discards_the_change_of_a_failed_task_group(failure, is_idempotent):
    async with SimCluster(1) as sim:
        accounts = sim["a"].actors(Account)
        with pytest.raises(ExceptionGroup):
            await (accounts.idempotent("one") if is_idempotent else accounts)["ada"].pay(failure)
        assert await accounts["ada"].read() == (100 if failure in CRASHES else 70)


@pytest.mark.parametrize("method", ["pay", "lines"])
@pytest.mark.parametrize("failure", FAILURES)
async def test_crash_on_stops_a_plain_actor_after_a_failed_task_group(failure, method):
    class Till(GenServer):
        crash_on = (OSError,)

        @call
        async def pay(self) -> None:
            await FAILURES[failure]()

        @call
        async def lines(self):
            yield await FAILURES[failure]()

    async with SimCluster(1) as sim:
        till = await sim["a"].start(Till(), name="till")
        with pytest.raises(ExceptionGroup):
            if method == "pay":
                await till.call(Till.pay)
            else:
                async with till.stream(Till.lines) as lines:
                    await anext(lines)
        await asyncio.sleep(1)
        assert (sim["a"].whereis("till") is None) == (failure in CRASHES)


class Reader(GenServer):
    def __init__(self, where, error):
        self.where, self.error, self.has_finished = where, error, False

    async def init(self):
        await (self.read() if self.where == "init" else self.ref.cast(Reader.read))

    @cast
    async def read(self) -> None:
        self.create_task(fail(self.error))
        await asyncio.sleep(100)
        self.has_finished = True


@pytest.mark.parametrize("where", ["init", "read"])
async def test_a_task_that_fails_during_a_turn_is_logged_and_shown_and_the_turn_finishes(where, caplog):
    async with SimCluster(1) as sim:
        reader = Reader(where, OSError("reset by peer"))
        starting = asyncio.create_task(sim["a"].start(reader, name="reader"))
        await asyncio.sleep(0.01)
        assert [(record.actor, record.exc_info[1]) for record in caplog.records] == [("reader", reader.error)]
        await asyncio.sleep(60)
        (problem,) = StuckHandlers(sim["a"]).problems(now(), Thresholds())
        assert where in problem.what
        assert "reset by peer" in problem.why
        await asyncio.sleep(60)
        await starting
        assert reader.has_finished
        assert sim["a"].whereis("reader") is None


async def test_a_task_that_stops_its_actor_during_a_turn_is_no_failure(caplog):
    async with SimCluster(1) as sim:
        await sim["a"].start(Reader("read", Stop()))
        await asyncio.sleep(120)
        assert not caplog.records


class Connection(GenServer):
    def __init__(self, reasons):
        self.reasons = reasons

    @call
    async def ask(self, seconds: float) -> str:
        self.create_task(fail(OSError("reset by peer")))
        return await asyncio.sleep(seconds, "answer")

    @call(timeout=200)
    async def export(self, seconds: float) -> str:
        return await self.ask(seconds)

    async def terminate(self, reason):
        self.reasons.append(str(reason))


@pytest.mark.parametrize("by_key", [False, True])
async def test_a_call_that_waits_forever_for_a_failed_task_is_cancelled_and_its_actor_restarts(by_key, caplog):
    class Keyed(GenServer):
        @call
        async def ask(self, seconds: float) -> str:
            if seconds:
                self.create_task(fail(OSError("reset by peer")))
            return await asyncio.sleep(seconds, "answer")

    async with SimCluster(1) as sim:
        await sim["a"].start(Tree(Child(partial(Connection, reasons := []), name="connection")))
        connection = sim["a"].actors(Keyed)["one"] if by_key else sim["a"].ref(Connection, "connection").proxy
        with pytest.raises(CallTimeout):
            await connection.ask(1e6)
        await asyncio.sleep(60)
        assert reasons == ["reset by peer"] * (not by_key)
        assert caplog.text.count("crashed: OSError: reset by peer") == 1
        assert await connection.ask(0) == "answer"


@pytest.mark.parametrize(("method", "seconds", "timeout"), [("ask", 20, 1), ("ask", 100, 200), ("export", 100, 1)])
async def test_a_slow_call_finishes_although_a_task_has_failed(method, seconds, timeout):
    async with SimCluster(1) as sim:
        connection = await sim["a"].start(Connection(reasons := []))
        asking = asyncio.gather(connection.with_(timeout=timeout).call(method, seconds), return_exceptions=True)
        await asyncio.sleep(seconds - 1)
        assert reasons == []
        await asyncio.sleep(2)
        assert reasons == ["reset by peer"]
        await asking
