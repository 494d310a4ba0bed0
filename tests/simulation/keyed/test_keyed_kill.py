"""``Actors.kill`` frees a key, and keeps every change that was answered."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar

import pytest

from clusterkit import (
    CallError,
    CallTimeout,
    ConfigError,
    DeadLetter,
    GenServer,
    Mailbox,
    MailboxFull,
    Node,
    ServerDown,
    alarm,
    call,
)
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.warning_rows import StuckHandlers
from clusterkit.runtime import rng
from clusterkit.testing import SimCluster, simulate
from tests.support.carts import Cart, actor_ring, count_actors, key_owned_by
from tests.support.journals import Journal, Ledger

BOTH_SAVES = pytest.mark.parametrize("save", ["before", "after"])
simulated = pytest.mark.simulation(seed=1)


class Till(GenServer):
    """Its handlers run in the actor's own task."""

    items: dict[str, int]
    extra: Any = None
    mailbox = Mailbox(5)
    happened: ClassVar[list[str]] = []
    add, drop_in, read, where, keep = Cart.add, Cart.drop_in, Cart.read, Cart.where, Cart.keep

    @call
    async def hang(self, reaction: str = "") -> str:
        """Make half a change and wait. ``reaction`` says what follows the cancellation."""
        self.items["half"] = 1
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.happened.append("cancelled")
            if not reaction:
                raise
        for _ in range(5 if reaction.startswith("linger") else 0):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(2)
        if reaction.endswith("raise"):
            raise KeyError
        if reaction.endswith("save"):
            await self.save_state()
        return "late"

    @call
    async def remind(self, delay: float, reaction: str | None = None) -> None:
        self.extra = reaction
        self.set_alarm(self.ring, delay=delay)

    @alarm
    async def ring(self) -> None:
        if self.extra is not None and "cancelled" not in self.happened:
            await self.hang(self.extra)
        await self.add("rung")

    @call
    async def tick(self) -> None:
        self.send_after(100, "tick")
        self.create_task(self._count())

    async def _count(self) -> None:
        await self.add("counted", 0.1)
        await asyncio.Event().wait()

    @call
    async def give_up(self) -> None:
        await self.node.actors(type(self)).kill(self.key)

    async def terminate(self, reason: object) -> None:
        self.happened.append("terminate")


class Counter(Till):
    """Its handlers run in tasks."""

    @call(concurrent=True)
    async def hang_beside(self, reaction: str = "") -> str:
        return await self.hang(reaction)

    @call
    async def lines(self) -> AsyncIterator[int]:
        yield 1
        await asyncio.Event().wait()


@pytest.fixture(autouse=True)
def _nothing_has_happened() -> None:
    Till.happened.clear()


async def begin(work: Any) -> asyncio.Task[Any]:
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0.05)
    return task


async def assert_cut_off(calling: asyncio.Task[Any]) -> None:
    with pytest.raises(ServerDown) as caught:
        await calling
    assert caught.value.executed == "maybe"


@simulated
@BOTH_SAVES
@pytest.mark.parametrize("killer", ["a", "z"])
async def test_a_stuck_key_starts_again_with_its_answered_changes(save: str, killer: str) -> None:
    async with actor_ring(Till, "abz", save=save) as sim:
        key = key_owned_by(sim["z"].actors(Till), "a")
        till = sim["z"].actors(Till)[key]
        await till.remind(10)
        await till.add("pear")
        stuck = await begin(till.hang())
        waiting = [await begin(till.add("fig")) for _ in range(3)]
        assert await sim[killer].actors(Till).kill(key) is True
        await assert_cut_off(stuck)
        assert await asyncio.gather(*waiting) == [1, 2, 3]
        await asyncio.sleep(11)
        assert await till.read() == {"pear": 1, "fig": 3, "rung": 1}
        assert Till.happened == ["cancelled"]


@simulated
@BOTH_SAVES
async def test_changes_that_wait_behind_a_write_survive(save: str) -> None:
    async with actor_ring(Till, save=save) as sim:
        tills = sim["a"].actors(Till)
        till = tills[key := key_owned_by(tills, "a")]
        await till.read()
        for name in "bc":
            sim.pause(name)
        adding = [await begin(till.add("pear"))]
        await asyncio.sleep(0.5)
        adding.append(await begin(till.add("pear")))
        stuck, killing = await begin(till.hang()), await begin(tills.kill(key))
        await assert_cut_off(stuck)
        assert not killing.done()
        for name in "bc":
            sim.resume(name)
        assert await asyncio.gather(killing, *adding) == [True, 1, 2]
        assert await till.read() == {"pear": 2}


@simulated
async def test_a_last_write_that_fails_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with actor_ring(Till, save="after") as sim:
        tills = sim["a"].actors(Till).with_(timeout=30)
        await tills[key := key_owned_by(tills, "a")].add("pear")
        sim.partition("a", ["b", "c"])
        assert await tills.kill(key)
        assert "may or may not be saved" in caplog.text.partition("is killed")[2]
        sim.heal()
        await sim.settle(strict=True)


@simulated
async def test_answered_changes_to_a_large_busy_state_survive(caplog: pytest.LogCaptureFixture) -> None:
    async with actor_ring(Till, "a", save="after") as sim:
        tills = sim["a"].actors(Till)
        await tills["ada"].keep(bytes(100_000))
        await tills["ada"].add("pear")
        stuck = await begin(tills["ada"].hang())
        await asyncio.sleep(2)
        await tills.kill("ada")
        await assert_cut_off(stuck)
        assert await tills["ada"].read() == {"pear": 1, "half": 1}
    assert "unfinished handlers" in caplog.text
    assert "may be lost" not in caplog.text


@simulated
@pytest.mark.parametrize("reaction", ["return", "raise", "save", "linger and return", "linger and save"])
@pytest.mark.parametrize(("cls", "handler"), [(Till, "hang"), (Counter, "hang"), (Counter, "hang_beside")])
async def test_a_handler_that_ignores_its_cancellation_saves_nothing(cls: Any, handler: str, reaction: str) -> None:
    async with actor_ring(cls, "a") as sim:
        tills = sim["a"].actors(cls)
        await tills["ada"].add("pear")
        [old] = [task for task in asyncio.all_tasks() if "ada" in task.get_name()]
        stuck = await begin(getattr(tills["ada"], handler)(reaction))
        assert await tills.with_(timeout=2).kill("ada")
        await assert_cut_off(stuck)
        assert await tills["ada"].read() == {"pear": 1}
        await asyncio.sleep(30)
        assert old.done()
        assert await tills["ada"].add("pear") == 2  # the old actor has not changed the version
        assert Till.happened == ["cancelled"]


@simulated
async def test_a_key_that_saves_nothing_starts_empty() -> None:
    async with actor_ring(Till, "a", save="never") as sim:
        tills = sim["a"].actors(Till)
        stuck = await begin(tills["ada"].hang("return"))
        assert await tills.kill("ada")
        await assert_cut_off(stuck)
        assert await tills["ada"].read() == {}


@simulated
@pytest.mark.parametrize("reaction", ["", "return", "raise", "linger and raise"])
async def test_an_alarm_that_is_killed_rings_again(reaction: str) -> None:
    async with actor_ring(Till, "a", alarm_attempts=1) as sim:
        tills = sim["a"].actors(Till)
        await tills["ada"].remind(1, reaction)
        await asyncio.sleep(5)
        assert await tills.kill("ada")
        await asyncio.sleep(30)
        assert await tills["ada"].read() == {"rung": 1}


@simulated
async def test_a_full_mailbox_does_not_hold_up_a_kill() -> None:
    async with actor_ring(Till, "az") as sim:
        tills = sim["z"].actors(Till)
        await tills["ada"].read()
        stuck = await begin(tills["ada"].hang())
        for _ in range(5):
            await tills["ada"].drop_in("fig")
        with pytest.raises(MailboxFull):
            await tills["ada"].add("pear")
        assert await tills.kill("ada")
        await assert_cut_off(stuck)
        await asyncio.sleep(1)
        assert await tills["ada"].read() == {"fig": 5}


@simulated
async def test_a_key_that_is_not_running_is_left_alone() -> None:
    async with actor_ring(Till, "abz") as sim:
        tills = sim["z"].actors(Till)
        assert await tills.kill("ada") is False
        assert count_actors(sim, Till) == 0
        assert [node.kernel.dead_letters.total() for node in sim.running] == [0, 0, 0]
        with pytest.raises(ConfigError):
            await tills.kill("")


@simulated
async def test_a_key_is_killed_on_the_member_that_it_cannot_leave() -> None:
    async with actor_ring(Till, "abz") as sim:
        tills = sim["z"].actors(Till).with_(timeout=600)
        key = key_owned_by(tills, "b")
        await sim.stop("b")
        await tills[key].add("pear")
        stuck = await begin(tills[key].hang())
        await sim.start("b")
        await asyncio.sleep(5)
        waiting = await begin(sim["b"].actors(Till)[key].add("pear", 1.0))
        assert count_actors(sim, Till) == 2
        assert await tills.kill(key)
        await assert_cut_off(stuck)
        assert await waiting == 2
        assert await tills[key].where() == "b"


@simulated
async def test_only_the_member_of_the_key_has_to_answer() -> None:
    async with actor_ring(Till, "abcz") as sim:
        tills = sim["z"].actors(Till).with_(timeout=1)
        here, there = key_owned_by(tills, "a"), key_owned_by(tills, "b")
        await asyncio.gather(tills[here].read(), tills[there].read())
        sim.pause("b")
        assert await tills.kill(here)
        with pytest.raises(CallTimeout):
            await tills.kill(there)
        sim.resume("b")


@simulated
@pytest.mark.parametrize("callback", ["init", "terminate"])
async def test_a_stuck_callback_is_killed(callback: str) -> None:
    async def hang_once(self: Till, *_: object) -> None:
        if "cancelled" not in self.happened:
            await self.hang()

    cls = type("Slow", (Till,), {callback: hang_once})
    async with actor_ring(cls, "a", idle_timeout=1) as sim:
        tills = sim["a"].actors(cls)
        adding = await begin(tills["ada"].add("pear"))
        await asyncio.sleep(3)
        assert await tills.kill("ada")
        assert await adding == 1
        assert await tills["ada"].read() == {"pear": 1}


@simulated
async def test_tasks_streams_and_timers_end_with_the_actor() -> None:
    async with actor_ring(Counter, "a") as sim:
        tills, lost = sim["a"].actors(Counter), list[DeadLetter]()
        sim["a"].on(DeadLetter, lost.append)
        async with tills.stream("ada", Counter.lines) as lines:
            await anext(lines)
            await tills["ada"].tick()
            await asyncio.sleep(0.2)
            await tills.kill("ada")
            await assert_cut_off(asyncio.ensure_future(anext(lines)))
        assert await tills["ada"].read() == {"counted": 1}
        assert {letter.target for letter in lost} == {"Counter['ada'].handle_info", "Counter['ada']._count"}


@simulated
async def test_kills_are_not_counted_as_crashes_and_may_overlap() -> None:
    async with actor_ring(Till, "a") as sim:
        tills = sim["a"].actors(Till)
        for _ in range(4):
            await assert_cut_off(await begin(tills["ada"].give_up()))
            stuck = await begin(tills["ada"].hang("linger"))
            impatient = await begin(tills.with_(timeout=0.2).kill("ada"))
            assert await tills.kill("ada")
            await assert_cut_off(stuck)
            assert isinstance(impatient.exception(), CallTimeout)
        await asyncio.sleep(30)


@simulated
async def test_a_kill_continues_after_its_caller_has_given_up() -> None:
    async with actor_ring(Till, "a") as sim:
        tills = sim["a"].actors(Till)
        await tills["ada"].add("pear")
        stuck = await begin(tills["ada"].hang("linger"))
        with pytest.raises(CallTimeout):
            await tills.with_(timeout=0.2).kill("ada")
        await assert_cut_off(stuck)
        assert await tills["ada"].read() == {"pear": 1}
        await asyncio.sleep(30)


@simulated
async def test_status_names_the_command() -> None:
    async with SimCluster(1) as sim:
        tills = sim["a"].actors(Till)
        stuck = await begin(tills.with_(timeout=60)["-ada's\n"].hang())
        await asyncio.sleep(10)
        [problem] = StuckHandlers(sim["a"]).problems(0, Thresholds())
        assert "clusterkit actor kill Till KEY" in problem.why
        await tills.kill("-ada's\n")
        await assert_cut_off(stuck)
        assert list(StuckHandlers(sim["a"]).problems(0, Thresholds())) == []


# -- kills at random moments

SIZES = {"ada": 0, "bob": 0, "eve": 70_000}  # the last exceeds what save="after" captures
KEYS = tuple(SIZES)
FOREVER = 1e6


class Diary(Journal):
    alarms_rung: int
    ballast: bytes

    @call
    async def append(self, number: int, lasting: float = 0.0) -> int:
        """Append first, so that a kill finds half a change. Every third handler ignores its cancellation."""
        self.entries.append(number)
        for _ in range(3 if number % 3 == 0 else 0):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(lasting)
                return len(self.entries) - 1
            lasting = 0.6
        await asyncio.sleep(lasting)
        return len(self.entries) - 1

    @call
    async def prepare(self, size: int, delay: float) -> None:
        self.ballast = bytes(size)
        self.set_alarm(self.ring, delay=delay)

    @alarm
    async def ring(self) -> None:
        self.alarms_rung += 1
        await asyncio.sleep(0.3)

    @call
    async def rung(self) -> int:
        return self.alarms_rung


async def play(save: str) -> tuple[list[str], int]:
    """Call and kill keys while members join and leave. Return the violations, and the number of kills."""
    ledger, chance, is_over, kills = Ledger(), rng("kills"), asyncio.Event(), list[bool]()
    hung = set[int]()

    async def append(diaries: Any, lasting: float) -> None:
        if lasting == FOREVER and (number := len(ledger.sent)) % 3:  # a closing member may let the others finish
            hung.add(number)
        await ledger.append(diaries, chance.choice(KEYS), lasting)

    async def call_from(diaries: Any) -> None:
        async with asyncio.TaskGroup() as group:
            while not is_over.is_set():
                lasting = FOREVER if chance.random() < 0.03 else 0.1 * chance.random() ** 8
                group.create_task(append(diaries, lasting))
                await asyncio.sleep(0.3 * chance.random() ** 3)

    async def kill_from(node: Node) -> None:
        while not is_over.is_set():
            await asyncio.sleep(0.5 * chance.random())
            with suppress(CallError):  # its member is leaving
                kills.append(await node.actors(Diary).kill(chance.choice(KEYS)))

    async with actor_ring(Diary, "abcz", save=save) as sim:
        diaries = sim["z"].actors(Diary)
        for key in KEYS:
            await diaries[key].prepare(SIZES[key], 3 * chance.random())
        async with asyncio.TaskGroup() as group:
            for name in "az":
                group.create_task(call_from(sim[name].actors(Diary)))
                group.create_task(kill_from(sim[name]))
            for move in (partial(sim.start, "d"), partial(sim.stop, chance.choice("bcd")), partial(sim.start, "e")):
                await asyncio.sleep(2 * chance.random())
                await move()
            await asyncio.sleep(1)
            is_over.set()
        for key in KEYS * 2:  # a former owner may have been stuck too
            await diaries.kill(key)
        await asyncio.sleep(5)
        entries = {key: await diaries[key].read() for key in KEYS}
        violations = [f"the alarm of {key} rang {n} times" for key in KEYS if (n := await diaries[key].rung()) != 1]
    exact = [key for key in KEYS if save == "before" or not SIZES[key]]
    violations += [f"half a change was saved: {number}" for key in exact for number in hung.intersection(entries[key])]
    return [*violations, *ledger.violations(entries)], sum(kills)


@BOTH_SAVES
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(1), id="one"),
        pytest.param(range(1, 5), id="few", marks=pytest.mark.slow),
        pytest.param(range(5, 150), id="many", marks=[pytest.mark.long, pytest.mark.timeout(3600)]),
    ],
)
def test_random_kills_lose_and_repeat_no_change(save: str, seeds: range, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, logger="clusterkit")
    for seed in seeds:
        violations, kills = simulate(partial(play, save), seed=seed)
        assert violations == [], seed
        assert kills > 3, seed
