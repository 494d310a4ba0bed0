"""No error says ``executed="no"`` after its handler has begun: generated calls on whole nodes, against what ran."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from itertools import cycle, product
from typing import ClassVar

import pytest

from clusterkit import (
    CallTimeout,
    Config,
    GenServer,
    Mailbox,
    MailboxFull,
    NoReply,
    NoSuchMethod,
    OperationError,
    call,
    connect,
    errors,
)
from clusterkit.core.actors.running import dispatch
from clusterkit.core.actors.running import stream_source as source
from clusterkit.core.actors.streams import reader
from clusterkit.core.kernel import exceptions, inbound
from clusterkit.core.kernel.calls import Call
from clusterkit.testing import SimCluster, simulate
from clusterkit.testing.sim_cluster import COOKIE
from tests.support import idle
from tests.support.marks import with_long
from tests.support.plants import failed_assertion

CLASSES = {
    name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, OperationError)
}
CAUSES = [*CLASSES, "wrong arguments", "missing actor", "nothing"]
SHAPES = ["plain", "task group", "nested groups", "own group"]
HANDLERS = ["plain", "concurrent", "cancellable", "deferred", "answered", "event", "first item", "later item"]
WAYS = [*product(["name"], HANDLERS), ("retry", "plain"), ("multicall", "plain")]
WAYS += [("key", handler) for handler in HANDLERS if handler != "event"]
CALLERS = ["own node", "member", "client of the node", "client of another"]
FAULTS = ["none", "none", "reset", "split", "suspend", "restart"]
TIMEOUT = 2  # seconds, for every route but multicall, which has the node's default


@dataclass(frozen=True)
class Attempt:
    number: int
    cause: str
    shape: str
    route: str
    handler: str
    caller: str
    delay: float  # before the handler raises

    @property
    def outlasts_call(self):
        return self.delay > timeout_of(self.route)


class Failures(ExceptionGroup):
    pass


def timeout_of(route):
    return Config().call_timeout if route == "multicall" else TIMEOUT


def claims(error):
    """Return what an error and its parts say."""
    if isinstance(error, ExceptionGroup):
        return [claim for part in error.exceptions for claim in claims(part)]
    return [error.executed] if hasattr(error, "executed") else []


def draw(seed):
    """Return one attempt for each way and caller. Together they have every cause.

    Each caller also makes two attempts whose handlers outlast the call. With many more, few others would get a turn.
    """
    rng = random.Random(seed)
    causes = cycle(rng.sample(CAUSES, len(CAUSES)))
    plans = []
    for caller in CALLERS:
        ways = [way for way in WAYS if way[0] != "multicall" or "client" not in caller]
        plans += [(next(causes), way, caller, rng.choice([0, 0, 0.01, 0.5])) for way in ways]
        plans += [(rng.choice(CAUSES), way, caller, timeout_of(way[0]) + 1) for way in rng.sample(ways, 2)]
    rng.shuffle(plans)
    return [
        Attempt(number, cause, rng.choice(SHAPES), *way, caller, delay)
        for number, (cause, way, caller, delay) in enumerate(plans)
    ]


class Mailer(GenServer):
    mailbox = Mailbox(6)
    history: ClassVar = None  # the one that is running

    async def work(self, number):
        Mailer.history.begun[number] += 1
        attempt = Mailer.history.attempts[number]
        await asyncio.sleep(attempt.delay)
        if attempt.shape == "plain":
            await self.fail(attempt.cause)
            return
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.fail(attempt.cause))
        except ExceptionGroup as failed:
            if attempt.shape == "task group":
                raise
            for _ in range(6 if attempt.shape == "nested groups" else 1):
                failed = Failures("sending failed", [ValueError(), failed])
            raise failed from None

    async def fail(self, cause):
        try:
            if cause in CLASSES:
                raise CLASSES[cause]("an operation of the handler has failed")
            if cause != "nothing":
                name = "plain" if cause == "wrong arguments" else "nobody"
                await self.node.ref(GenServer, name, on=self.node.id).call("double", 1, 2)
        except Exception as error:
            Mailer.history.originals.append((error, error.executed))
            raise

    @call
    async def plain(self, number):
        await self.work(number)

    @call(concurrent=True)
    async def concurrent(self, number):
        await self.work(number)

    @call(cancellable=True)
    async def cancellable(self, number):
        await self.work(number)

    @call
    async def deferred(self, number):
        return self.defer(self.caller, self.work(number))

    @call
    async def answered(self, number):
        try:
            return await self.work(number)
        except Exception as error:
            await self.reply_error(self.caller, error)
        raise NoReply

    async def handle_call(self, request, frm):
        await self.work(request[1])

    @call
    async def first_item(self, number) -> AsyncIterator[int]:
        await self.work(number)
        yield 1

    @call
    async def later_item(self, number) -> AsyncIterator[int]:
        yield 1
        await self.work(number)


class Plain(GenServer):
    @call
    async def double(self, number):
        return 2 * number


class History:
    def __init__(self, seed):
        self.rng, self.attempts = random.Random(seed), draw(seed)
        self.begun, self.originals, self.errors = Counter(), [], {}
        Mailer.history = self

    async def app(self, node):
        await node.start(Plain(), name="plain")
        await node.start(Mailer(), name="mailer")
        node.actors(Mailer)

    async def run(self, *, has_faults):
        async with SimCluster(3, app=self.app) as sim:
            near, far = (
                connect(sim.address(name), cookie=COOKIE, network=sim.world.network(f"web-{name}")) for name in "ba"
            )
            async with near, far:
                self.callers = dict(zip(CALLERS, (sim["b"], sim["a"], near, far), strict=True))
                size = 10 if has_faults else 1
                for first in range(0, len(self.attempts), size):
                    fault = self.impose(sim, self.rng.choice(FAULTS) if has_faults else "none")
                    await asyncio.gather(fault, *map(self.attempt, self.attempts[first : first + size]))
                await asyncio.sleep(30)  # for handlers that begin after their caller has got its error

    async def impose(self, sim, fault):
        await asyncio.sleep(self.rng.choice([0, 0.001, 0.003, 0.2]))
        if fault == "reset":
            sim.world.reset("a", "b")
        elif fault == "split":
            sim.partition(["b", "web-b"], ["a", "c", "web-a"], reset=self.rng.random() < 0.5)
            await asyncio.sleep(self.rng.choice([1, 8]))
            sim.heal()
        elif fault == "suspend":
            await sim["b"].suspend("mailer", timeout=30)  # it waits for the running handler
            await asyncio.sleep(3)
            await sim["b"].resume("mailer")
        elif fault == "restart":
            await sim["b"].stop("mailer", drain=False)
            await asyncio.sleep(0.1)
            await sim.run("b", sim["b"].start(Mailer(), name="mailer"))

    async def attempt(self, attempt):
        try:
            await self.send(attempt)
        except Exception as error:
            self.errors[attempt] = error
        if attempt.outlasts_call:
            await asyncio.sleep(1)  # so that its handler does not hold up the next attempts

    async def send(self, attempt):
        caller, name, number = self.callers[attempt.caller], attempt.handler.replace(" ", "_"), attempt.number
        if attempt.route == "multicall":
            for error in (await caller.multicall(["b"], "mailer", name, number)).failed.values():
                raise error
            return
        if attempt.route == "key":
            keys, key = caller.actors(Mailer).with_(timeout=TIMEOUT), f"key {number % 7}"
            start = (
                partial(keys.stream, key) if name.endswith("item") else lambda _, *args: getattr(keys[key], name)(*args)
            )
        else:
            ref = caller.ref(Mailer, "mailer", on="b").with_(timeout=TIMEOUT, retry=3 * (attempt.route == "retry"))
            start = ref.stream if name.endswith("item") else ref.call
        if name.endswith("item"):
            async with start(getattr(Mailer, name), number) as items:
                _ = [item async for item in items]
        else:
            await start(name, number)

    def check(self):
        for attempt, error in self.errors.items():
            assert not (self.begun[attempt.number] and "no" in claims(error)), f"{error!r} says no, but {attempt} ran"
        assert self.begun, "no handler has begun"
        assert max(self.begun.values()) == 1, "a handler has begun twice"
        assert all(error.executed == executed for error, executed in self.originals), "an original was changed"


def run(seed, *, has_faults):
    history = History(seed)
    simulate(lambda: history.run(has_faults=has_faults), seed=seed)
    history.check()
    return history


@pytest.mark.law
@pytest.mark.parametrize("seed", with_long(range(100), range(2, 100)))
def test_every_error_of_a_handler_arrives_with_its_class_and_says_maybe(seed):
    history = run(seed, has_faults=False)
    late = {attempt for attempt in history.attempts if attempt.outlasts_call}
    assert {attempt.cause for attempt in history.attempts if attempt not in late} == set(CAUSES)
    assert set(history.errors) == late | {attempt for attempt in history.attempts if attempt.cause != "nothing"}
    assert {executed for _, executed in history.originals} == {"no"}
    for attempt, error in history.errors.items():
        if attempt in late:
            assert (type(error), claims(error), history.begun[attempt.number]) == (CallTimeout, ["maybe"], 1), attempt
        elif attempt.shape == "plain" and attempt.cause in CLASSES:
            assert type(error) is CLASSES[attempt.cause]
        if attempt.shape != "nested groups":  # only four levels travel
            assert claims(error) == ["maybe"], attempt


@pytest.mark.law
@pytest.mark.parametrize("seed", with_long(range(300), range(4, 300)))
def test_no_means_that_the_handler_never_ran_whatever_fails(seed):
    history = run(seed, has_faults=True)
    for attempt, error in history.errors.items():
        if isinstance(error, MailboxFull | NoSuchMethod) and not history.begun[attempt.number]:
            assert error.executed == "no"


def test_the_faults_cause_both_claims_for_handlers_that_never_began():
    history = run(0, has_faults=True)
    unbegun = [error for attempt, error in history.errors.items() if not history.begun[attempt.number]]
    assert {claim for error in unbegun for claim in claims(error)} == {"no", "maybe"}


def unchanged(error):
    return error


def change_the_original(error):
    if hasattr(error, "executed"):
        error.executed = "maybe"
    return exceptions.after_start(error)


BUGS = {
    "a handler's error is passed on": [(dispatch, "after_start", unchanged)],
    "a stream's error is passed on": [(module, "after_start", unchanged) for module in (reader, source, inbound)],
    "groups are not opened": [(exceptions, "group_fields", lambda _: {})],
    "the original is changed": [(dispatch, "after_start", change_the_original)],
    "a written call counts as withdrawn": [
        (Call, "withdraw", lambda call, withdraw=Call.withdraw: withdraw(call) or True)
    ],
}


@pytest.mark.weekly
@pytest.mark.parametrize("bug", BUGS)
@pytest.mark.half_long
def test_a_quick_seed_finds_a_planted_bug(bug, plants):
    for replacement in BUGS[bug]:
        plants.setattr(*replacement)
    rule = "an original was changed" if bug == "the original is changed" else "says no, but"
    plants.find(rule, partial(failed_assertion, partial(run, has_faults=True)), range(4))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_call_is_handled(plants)
    plants.find("no handler has begun", partial(failed_assertion, partial(run, has_faults=True)), [0])
