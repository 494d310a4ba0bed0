"""Visits every state that the saving machine can reach, and tries every event in each of them.

`World` is a plain model of an actor and its driver. It follows where each kind of change is: only in the fields,
captured, or written. Its states are finite, so the search covers all sequences of events, of any length.
"""

from collections import Counter
from dataclasses import dataclass
from functools import cache
from itertools import product
from operator import attrgetter

import pytest

from clusterkit.services.keyed.model.saving import (
    CAPTURE_BUDGET,
    Effect,
    Phase,
    Postponed,
    Reply,
    SavingMachine,
    Unsaved,
)

PACKING = {Effect.SAVE, Effect.CAPTURE, Effect.CAPTURE_FOR_TASKS}
MAX_TASKS = 2
fields_of = attrgetter(*SavingMachine.__slots__)


@dataclass
class World:
    machine: SavingMachine
    turn: str = ""  # "handler" or "alarm" while one runs
    has_started: bool = False
    is_stopping: bool = False
    is_spoiled: bool = False
    tasks: int = 0
    in_fields: frozenset = frozenset()  # the authors of changes that are not captured: "handler" and "task"
    is_capture_unwritten: bool = False
    has_timer: bool = False
    is_polled: bool = False
    has_held: bool = False

    def fork(self):
        return World(SavingMachine(*fields_of(self.machine)), *list(vars(self).values())[1:])

    def key(self):
        return (*fields_of(self.machine), *list(vars(self).values())[1:])

    def perform(self, effects, *, in_background=False):
        assert not effects or self.machine.save != "never" or set(effects) <= {Effect.RELEASE_HELD}
        for effect in effects:
            if effect in PACKING:
                assert not self.is_spoiled, "a spoiled state was packed"
                assert not (in_background and self.turn), "half a turn was packed"
                assert not (in_background and self.is_stopping), "half a task was packed"
                self.in_fields, self.is_capture_unwritten = frozenset(), effect is not Effect.SAVE
            getattr(self, f"_{effect.name.lower()}")()

    def _save(self):
        pass

    def _capture(self):
        assert self.machine.captured_bytes < CAPTURE_BUDGET
        self.machine.captured(CAPTURE_BUDGET)

    def _capture_for_tasks(self):
        assert self.has_started, "a state was saved before init had finished"
        self.machine.captured_for_tasks()

    def _write_captured(self):
        self.is_capture_unwritten = False

    def _start_timer(self):
        assert not self.has_timer, "the timer was put off"
        self.has_timer = True

    def _start_polling(self):
        self.is_polled = True

    def _release_held(self):
        assert not (self.has_held and self.is_spoiled), "a reply acknowledged a change that is discarded"
        self.has_held = False

    def _refuse_held(self):
        assert self.is_spoiled, "a reply was refused for no reason"
        self.has_held = False

    # -- events

    def events(self):
        possible = {
            self.start: not self.has_started and not self.turn,
            self.begin_handler: not self.turn,
            self.finish_handler: self.turn == "handler",
            self.finish_handler_without_reply: self.turn == "handler",
            self.finish_concurrent_handler: not self.machine.is_guarded,
            self.begin_alarm: self.has_started and not self.turn and self.machine.save != "never",
            self.hold_reply: self.turn == "alarm" and not self.is_spoiled,
            self.finish_alarm: self.turn == "alarm",
            self.start_task: self.tasks < MAX_TASKS,
            self.step_task: self.tasks,
            self.end_task: self.tasks,
            self.fire_timer: self.has_timer,
            self.poll: self.is_polled,
            self.poll_with_new_alarms: self.machine.save != "never",
        }
        always = [self.save_state, self.crash, self.cancel_tasks, self.spoil, self.kill, self.close]
        return [event.__name__ for event in (*filter(possible.get, possible), *always)]

    def start(self):
        self.has_started = True
        self.machine.started()
        self.finish_concurrent_handler()

    def begin_handler(self):
        if self.tasks:
            self.perform(self.machine.turn_beginning(), in_background=True)
        self.turn = "handler"

    def finish_handler(self):
        self.finish_concurrent_handler()
        self.turn = ""

    def finish_handler_without_reply(self):
        self.turn = ""

    def finish_concurrent_handler(self):
        was_overdue = self.machine.postponed is Postponed.OVERDUE
        self.in_fields |= {"handler"}
        self.perform(self.machine.handler_finished())
        if not self.is_spoiled and (self.machine.save == "before" or was_overdue):
            assert self.is_written(), "a reply left before its change was saved"

    def begin_alarm(self):
        self.perform(self.machine.save_needed())
        self.turn = "alarm"
        self.machine.alarm_began()

    def hold_reply(self):
        self.has_held = True

    def finish_alarm(self):
        self.perform(self.machine.save_needed())
        self.perform(self.machine.alarm_ended())
        self.turn = ""
        assert not self.has_held, "a reply was forgotten"

    def start_task(self):
        self.tasks += 1
        self.perform(self.machine.task_started())

    def step_task(self):
        self.in_fields |= {"task"}

    def end_task(self):
        self.tasks -= 1
        self.perform(self.machine.task_ended(in_turn=bool(self.turn)), in_background=True)
        if self.machine.save == "before" and self.is_running() and not self.turn:
            assert self.is_written(), "the end of a task was not saved immediately"

    def fire_timer(self):
        self.has_timer = False
        self.perform(self.machine.timer_fired(in_turn=bool(self.turn)), in_background=True)
        assert not self.is_capture_unwritten, "a turn that hangs keeps answered changes from being saved"

    def poll(self, *, has_new_alarms=False):
        facts = {"in_turn": bool(self.turn), "has_new_alarms": has_new_alarms}
        self.is_polled = self.machine.needs_polling(**facts)
        self.perform(self.machine.polled(**facts), in_background=True)

    def poll_with_new_alarms(self):
        self.poll(has_new_alarms=True)
        assert self.is_polled or self.is_written() or not self.is_running(), "a new alarm was forgotten"

    def save_state(self):
        self.perform(self.machine.whole_save_needed())
        assert not self.has_held
        assert self.is_written() or self.is_spoiled or self.machine.save == "never"

    def crash(self):
        self.is_stopping = True
        self.machine.crashed()

    def cancel_tasks(self):
        self.is_stopping = True
        self.machine.ending()

    def spoil(self):
        self.is_spoiled = self.machine.save != "never"
        self.machine.spoiled()

    def kill(self):
        is_inseparable = self.machine.has_uncaptured
        self.perform(self.machine.killing(in_turn=bool(self.turn)), in_background=not is_inseparable)
        if self.machine.save == "after" and not self.is_spoiled:
            assert "handler" not in self.in_fields, "a kill lost an answered change"
            assert not self.is_capture_unwritten, "a kill lost a captured change"
        self.spoil()

    def close(self):
        self.is_spoiled = self.machine.save != "never"
        self.perform(self.machine.closed())
        assert not self.has_held, "a reply was forgotten"

    # -- questions

    def is_running(self):
        return self.has_started and not (self.is_stopping or self.is_spoiled)

    def is_written(self):
        return not (self.in_fields or self.is_capture_unwritten)


@cache
def reachable(save):
    """Return all worlds, having checked each step between them."""
    first = World(SavingMachine(save))
    found, queue = {first.key()}, [(first, ())]
    for world, path in queue:
        for event in world.events():
            following = world.fork()
            try:
                getattr(following, event)()
                assert following.machine.phase >= world.machine.phase
            except AssertionError as error:
                pytest.fail(f"after {', '.join((*path, event))}: {error}")
            if (key := following.key()) not in found:
                found.add(key)
                queue.append((following, (*path, event)))
    return [world for world, _ in queue]


@pytest.mark.parametrize("save", ["before", "after", "never"])
def test_no_sequence_of_events_breaks_a_rule(save):
    for world in reachable(save):
        machine = world.machine
        assert machine.is_spoiled == world.is_spoiled
        assert machine.is_guarded == (world.is_spoiled or world.turn == "alarm")
        assert machine.has_timer == world.has_timer
        if save == "after" and not world.is_spoiled:  # it decides whether a loss is logged
            assert machine.has_uncaptured == ("handler" in world.in_fields)


@pytest.mark.parametrize("save", ["before", "after"])
def test_every_change_is_written_within_one_interval_after_the_turn_has_ended(save):
    for found in filter(World.is_running, reachable(save)):
        for order in (["fire_timer", "poll"], ["poll", "fire_timer"]):
            world = found.fork()
            for event in ["finish_handler_without_reply", "finish_alarm", *order]:
                if event in world.events():
                    getattr(world, event)()
            assert world.is_written(), found
            assert not world.has_timer, "the timer of an idle actor keeps firing"
            assert world.is_polled == bool(world.tasks)


def test_the_search_reaches_every_named_state():
    machines = [world.machine for world in reachable("after")]
    assert {(machine.phase, machine.postponed) for machine in machines} >= set(product(Phase, Postponed)) - {
        (Phase.STARTING, Postponed.OVERDUE_CAPTURED)
    }
    assert {world.machine.postponed for world in reachable("before")} == {Postponed.CAPTURED}


def test_a_postponed_save_is_not_brought_forward_by_a_poll():
    machine = SavingMachine("after", Phase.RUNNING)
    machine.handler_finished()
    assert machine.polled(in_turn=False, has_new_alarms=False) == ()


def test_a_crash_is_remembered_when_the_tasks_are_cancelled():
    machine = SavingMachine("before")
    machine.crashed()
    machine.ending()
    machine.started()
    assert machine.phase is Phase.CRASHED


def test_no_reply_during_an_alarm_acknowledges_an_unsaved_change_or_waits_for_itself():
    verdicts = Counter()
    for unsaved, is_from_alarm, is_awaited, has_changed in product(Unsaved, *[(False, True)] * 3):
        reply = SavingMachine.reply_during_alarm(
            unsaved, is_from_alarm=is_from_alarm, is_awaited=is_awaited, has_changed=has_changed
        )
        verdicts[reply] += 1
        if is_awaited:
            has_own_change = unsaved is Unsaved.MIXED and has_changed
            assert reply is (Reply.AFTER_SAVE if has_own_change else Reply.AFTER_WRITE)
        else:
            has_own_change = unsaved is Unsaved.MIXED or (is_from_alarm and unsaved is Unsaved.TURN)
            assert reply is (Reply.HOLD if has_own_change else Reply.AFTER_WRITE)
    assert len(verdicts) == 3


def test_a_spoiled_actor_sends_only_errors_and_the_replies_of_terminate():
    replies = [
        SavingMachine.reply_when_spoiled(is_error=is_error, is_from_terminate=is_from_terminate)
        for is_error, is_from_terminate in product((False, True), repeat=2)
    ]
    assert replies == [Reply.REFUSE, Reply.SEND, Reply.SEND, Reply.SEND]
