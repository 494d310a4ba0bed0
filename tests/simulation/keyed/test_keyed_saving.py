"""When an actor by key is saved: for its tasks, beside an alarm, and with `save_state`."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from clusterkit import GenServer, NoReply, NotSaved, ServerDown, Stop, UsageError, alarm, call, cast, on_loop
from clusterkit.runtime import now
from clusterkit.services.keyed.fields.saved_values import parse
from clusterkit.services.keyed.model.snapshot import unpack_snapshot
from clusterkit.testing import isolated
from tests.support.carts import actor_ring, count_writes, key_owned_by

simulation = pytest.mark.simulation(seed=1)
both_modes = pytest.mark.parametrize("save", ["before", "after"])


def scripted_class():  # noqa: C901 - a class with many methods
    failed = set()

    class Scripted(GenServer):
        """Runs scripts. A number sleeps, an int with a sign is added to the total, and another word is noted."""

        crash_on = (ZeroDivisionError,)
        notes: list[Any]
        total: int
        _tasks = ()

        async def play(self, script):
            for word in script.split():
                if word[0].isdigit():
                    await asyncio.sleep(float(word))
                elif word[0] in "+-":
                    self.total += int(word)
                else:
                    await getattr(self, f"_{word}")() if hasattr(self, f"_{word}") else self.notes.append(word)
            return self.notes

        async def _save(self):
            await self.save_state()

        async def _crash(self):
            raise ZeroDivisionError

        async def _fail_once(self):
            if self.key not in failed:
                failed.add(self.key)
                raise OSError("mail is down")

        async def _stop(self):
            raise Stop

        async def _spoil(self):
            self.notes.append(object())

        async def _repair(self):
            self.notes.pop()

        async def _join(self):
            await asyncio.wait_for(asyncio.gather(*self._tasks), 600)

        async def _call_reader(self):
            await self.node.actors(Scripted)[self.key].beside("")

        async def _call_writer(self):
            await self.node.actors(Scripted)[self.key].beside("callback")

        async def _answer(self):
            await self.reply(self._waiter, "answered")

        @call
        async def run(self, script: str) -> list[Any]:
            return await self.play(script)

        @cast
        async def run_later(self, script: str) -> None:
            await self.play(script)

        @call(concurrent=True)
        async def beside(self, script: str) -> list[Any]:
            return await self.play(script)

        @call
        async def deferred(self, script: str) -> list[Any]:
            return self.defer(self.caller, self.play(script))

        @call
        async def start(self, script: str, then: str = "") -> None:
            self._tasks += (self.create_task(self.play(script)),)
            await self.play(then)

        @call
        async def plan(self, script: str) -> None:
            self.set_alarm(script, delay=0.1)
            await self.save_state()  # it rings only once it is saved

        @call
        async def wait(self, script: str = "") -> str:
            self._waiter = self.caller
            if script:
                self.set_alarm(script, delay=0.1)
            raise NoReply

        async def handle_info(self, info):
            await self.play(info.tag)

        @call
        async def read(self) -> tuple[list[Any], int]:
            return self.notes, self.total

    return Scripted


@asynccontextmanager
async def scripted(**options):
    """Yield an actor, and a function that waits and then returns its stored notes."""
    async with actor_ring(cls := scripted_class(), "a", **options) as sim:

        async def stored(after=0.0):
            await asyncio.sleep(after)
            value = await sim["a"].store("clusterkit.actors.Scripted").get("ada")
            return parse(unpack_snapshot(value).fields)["notes"] if value else []

        yield sim["a"].actors(cls).with_(timeout=100)["ada"], stored


async def timed(work, after=0.0):
    await asyncio.sleep(after)
    began = now()
    [result] = await asyncio.gather(work, return_exceptions=True)
    return result, round(now() - began)


# -- tasks


@simulation
@pytest.mark.parametrize(("save", "lag"), [("before", 0.01), ("after", 0.51)])
async def test_a_task_is_saved_while_it_runs_and_when_it_ends(save, lag):
    async with scripted(save=save) as (actor, stored):
        await actor.start("0.1 first 2.1 last")
        assert await stored(1.0) == ["first"]
        assert await stored(1.2 + lag) == ["first", "last"]


@simulation
async def test_a_task_that_changes_nothing_writes_nothing_and_a_busy_one_twice_a_second():
    async with actor_ring(cls := scripted_class(), "a") as sim:
        await sim["a"].actors(cls)["ada"].start("5 " + "0.01 +1 " * 200)
        await asyncio.sleep(5)
        assert count_writes(sim) == 0
        await asyncio.sleep(3)
        assert count_writes(sim) in (4, 5)


@simulation
@both_modes
@pytest.mark.parametrize("how", ["run_later", "plan"])
async def test_a_task_never_saves_part_of_a_turn_and_does_not_wait_for_one_without_changes(save, how):
    async with scripted(save=save) as (actor, stored):
        await actor.start("0.1 before 1 beside 4 after")
        await asyncio.sleep(0.15)
        await getattr(actor, how)("3 begin 5 end")
        assert await stored(0.8) == ["before"]
        assert await stored(1.2) == ["before", "beside"]
        assert await stored(5.5) == ["before", "beside"]
        assert await stored(1.5) == ["before", "beside", "begin", "after", "end"]


@simulation
@both_modes
async def test_a_crash_keeps_what_a_task_did_before_the_handler_and_nothing_of_a_failed_task(save):
    async with scripted(save=save) as (actor, _):
        await actor.start("0.1 kept 60")
        await asyncio.sleep(0.11)
        with pytest.raises(ZeroDivisionError):
            await actor.run("lost 2 crash")
        await actor.start("0.6 lost crash")
        await asyncio.sleep(2)
        await actor.start("0.6 lost crash")
        await asyncio.gather(actor.beside("0.5"), actor.run("1 crash"), return_exceptions=True)
        await asyncio.sleep(3)
        assert await actor.read() == (["kept"], 0)


@simulation
async def test_a_task_is_part_of_the_handler_that_starts_it():
    async with scripted() as (actor, stored):
        starting = asyncio.create_task(actor.start("task", "3"))
        assert await stored(2) == []
        await starting
        assert await stored() == ["task"]


@simulation
async def test_a_task_may_hold_a_value_that_cannot_be_saved_for_a_while(caplog):
    async with scripted() as (actor, stored):
        await actor.start("0.1 spoil 3 repair done")
        assert await stored(4) == ["done"]
    assert caplog.text.count("a change by a task of Scripted['ada'] cannot be saved: state['notes']") == 1


@simulation
async def test_an_alarm_rings_although_its_handler_has_not_replied():
    async with scripted() as (actor, _):
        assert await timed(actor.wait("answer")) in [("answered", 0), ("answered", 1)]


# -- beside an alarm


@simulation
@both_modes
@pytest.mark.parametrize("how", ["beside", "deferred"])
async def test_a_reader_neither_waits_for_an_alarm_nor_saves_it(save, how):
    async with scripted(save=save) as (actor, stored):
        await actor.plan("billed 20 fail_once")
        assert await timed(getattr(actor, how)("3")) == (["billed"], 3)
        assert await timed(actor.beside("")) == (["billed"], 0)
        assert await stored(1) == []
        assert await stored(60) == ["billed"]


@simulation
@both_modes
@pytest.mark.parametrize("how", ["beside", "deferred"])
@pytest.mark.parametrize("end", ["", "fail_once"])
async def test_a_writer_waits_for_an_alarm_that_has_changed_the_state(save, how, end):
    async with scripted(save=save) as (actor, _):
        await actor.plan(f"-10 5 {end}")
        writer, reader = await asyncio.gather(timed(getattr(actor, how)("1 +10")), timed(actor.beside(""), 2))
        assert (writer[1], reader[1]) == (5, 3)  # the reader has seen the writer's change
        assert [type(writer[0]), type(reader[0])] == [ServerDown if end else list] * 2
        await asyncio.sleep(20)
        assert await actor.read() == ([], -10 if end else 0)


@simulation
@both_modes
async def test_a_writer_is_saved_at_once_while_an_alarm_has_changed_nothing(save):
    async with scripted(save=save) as (actor, stored):
        await actor.plan("5 billed 1 fail_once")
        assert await timed(actor.beside("written"), 1) == (["written"], 0)
        assert await stored() == ["written"]
        assert await stored(20) == ["written", "billed"]


@simulation
async def test_a_reply_that_an_alarm_sends_waits_for_its_changes():
    async with scripted() as (actor, _):
        assert (await timed(actor.wait("ticket answer 5")))[1] >= 5


@simulation
@pytest.mark.parametrize("how", ["beside", "start"])
async def test_an_alarm_that_is_cut_short_by_a_stop_is_not_saved(how):
    async with scripted() as (actor, stored):
        await actor.plan("billed 5")
        await timed(getattr(actor, how)("1 stop"))
        assert await stored(20) == ["billed"]


@simulation
async def test_a_reply_from_terminate_does_not_save_a_failed_alarm():
    class Polite(scripted_class()):
        async def terminate(self, reason):
            if hasattr(self, "_waiter"):
                await self._answer()

    async with actor_ring(Polite, "a") as sim:
        actor = sim["a"].actors(Polite)["ada"]
        assert await actor.wait("billed fail_once") == "answered"
        await asyncio.sleep(5)
        assert await actor.read() == (["billed"], 0)


@simulation
async def test_an_alarm_may_wait_for_its_own_concurrent_handlers(caplog):
    async with scripted() as (actor, stored):
        await actor.start("0.5 +1 10")
        await actor.plan("billed 1 call_reader fail_once")
        assert (await stored(20), "waits for a call" in caplog.text) == (["billed"], False)
        await actor.plan("again call_writer 5")
        assert await stored(1) == ["billed", "again", "callback"]
    assert caplog.text.count("waits for a call to beside") == 1


async def test_an_alarm_in_a_thread_applies_once_beside_a_reader():
    attempts = []

    class Threaded(scripted_class()):
        @call
        async def begin(self) -> None:
            self.set_alarm(self.bill, delay=0)

        @alarm(thread=True)
        def bill(self) -> None:
            self.total -= 10
            attempts.append(asyncio.run_coroutine_threadsafe(ref.proxy.beside(""), loop).result(30))
            if len(attempts) == 1:
                raise OSError("mail is down")
            on_loop(self.save_state())

    loop = asyncio.get_running_loop()
    async with isolated(Threaded(), key="ada", alarm_backoff=0.01) as ref, asyncio.timeout(30):
        await ref.proxy.begin()
        while len(attempts) < 2:
            await asyncio.sleep(0.01)
        assert await ref.proxy.read() == ([], -10)


# -- save_state


@simulation
@both_modes
async def test_what_save_state_has_saved_survives_a_kill(save):
    charged = asyncio.Event()

    class Paying(scripted_class()):
        async def _charge(self):
            charged.set()

    async with actor_ring(Paying, "abcz", save=save) as sim:
        actors = sim["z"].actors(Paying)
        actor = actors[key_owned_by(actors, "b")]
        await actor.run_later("intent save lost charge 5")
        await charged.wait()
        sim.crash("b", reset=True)
        await sim.settle(strict=True)
        assert await actor.read() == (["intent"], 0)


@simulation
async def test_what_save_state_has_saved_stays_after_a_crash_and_in_an_alarm_that_runs_again():
    async with scripted() as (actor, stored):
        with pytest.raises(ZeroDivisionError):
            await actor.run("intent save lost crash")
        await actor.plan("attempt save once fail_once")
        assert await stored(5) == ["intent", "attempt", "attempt", "once"]


@simulation
async def test_a_handler_may_have_the_name_save_state():
    class Game(GenServer):
        @call
        async def save_state(self, slot: tuple[int, int]):
            return repr(slot)

    async with actor_ring(Game) as sim:
        for name in "abc":
            assert await sim[name].actors(Game)["ada"].save_state((1, 2)) == "(1, 2)"


@simulation
async def test_save_state_raises_if_it_cannot_save():
    async with scripted() as (actor, stored):
        with pytest.raises(NotSaved, match="notes"):
            await actor.run("spoil save repair charged")
        assert await stored() == []
    async with scripted(save="never") as (actor, _):
        with pytest.raises(UsageError, match="never"):
            await actor.run("save")
    async with actor_ring(cls := scripted_class()) as sim:
        actors = sim["a"].actors(cls).with_(timeout=30)
        await (actor := actors[key_owned_by(actors, "a")]).read()
        sim.partition("a", ["b", "c"])
        with pytest.raises(NotSaved, match="no majority"):
            await actor.run("intent save crash")


@simulation
@pytest.mark.parametrize(("how", "turn"), [("start", "run_later"), ("start", "plan"), ("deferred", "plan")])
async def test_save_state_beside_a_turn_waits_for_it(how, turn):
    async with scripted() as (actor, stored):
        saving = asyncio.create_task(getattr(actor, how)("1 intent save charged"))
        await asyncio.sleep(0.1)
        await getattr(actor, turn)("begin 5 end")
        assert await stored(4) == []
        assert await stored(2) == ["begin", "intent", "end", "charged"]
        await saving


@simulation
async def test_save_state_in_a_task_does_not_wait_for_a_handler_that_waits_for_it():
    async with scripted() as (actor, _):
        await actor.start("1 save saved")
        assert await timed(actor.run("begin join")) == (["begin", "saved"], 1)


@simulation
async def test_save_state_gives_up_on_a_handler_that_does_not_finish(caplog):
    async with scripted() as (actor, _):
        await actor.start("1 save")
        await timed(actor.run("begin 70"))
        await asyncio.sleep(1)
    assert "save_state() has waited for 60 s until Scripted['ada'] finishes 'run'" in caplog.text


@simulation
async def test_save_state_in_init_keeps_a_due_alarm():
    class Session(scripted_class()):
        async def init(self):
            self.set_alarm("expired", delay=10)
            await self.save_state()

    async with actor_ring(Session, "a", idle_timeout=1) as sim:
        await sim["a"].actors(Session)["ada"].read()
        await asyncio.sleep(15)
        assert await sim["a"].actors(Session)["ada"].read() == (["expired"], 0)


class Exporter:
    def save_state(self):
        return "exported"


class Reader(GenServer):
    @call
    async def read(self) -> Any:
        return self.save_state() if callable(self.save_state) else self.save_state


class WithField(Reader):
    save_state: bool

    async def init(self):
        self.continue_with(None)

    def handle_continue(self, _):
        self.save_state = not self.save_state


class WithMixin(Reader, Exporter):
    pass


class WithOverride(WithMixin):
    def save_state(self):
        return super().save_state() + " again"


class WithDelegate(Reader):
    def __getattr__(self, name):
        return getattr(Exporter(), name)


@dataclass(eq=False)
class WithArgument(Reader):
    save_state: bool
    name: str


@simulation
async def test_a_class_may_have_its_own_save_state():
    async with actor_ring(WithField, "a", idle_timeout=1) as sim:
        node = sim["a"]
        for expected in (True, False):
            assert await node.actors(WithField)["ada"].read() is expected
            await asyncio.sleep(2)
        plain = [WithField(), WithMixin(), WithOverride(), WithArgument(False, "ada")]
        assert [await (await node.start(a)).proxy.read() for a in plain] == [True, "exported", "exported again", False]
        assert WithDelegate().save_state() == "exported"


async def test_an_isolated_actor_may_call_save_state():
    async with isolated(scripted_class()()) as ref:
        assert await ref.proxy.run("intent save charged") == ["intent", "charged"]
