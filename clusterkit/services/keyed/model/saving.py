"""Decides when the state of an actor by key is packed and written. This module is pure.

`SavingMachine` has a method for each event, which returns the effects. `clusterkit.services.keyed.state.saving` carries
them out. To *capture* is to pack the state and keep the bytes, so that they can be written while a handler changes it.

Rules:

- A reply leaves once the changes that it may acknowledge are saved, or with ``save="after"`` captured.
- A save for a task or a timer never includes the changes of an unfinished turn. Only ``save_state`` includes an
  unfinished alarm, and so does the reply to a call that the alarm itself is waiting for.
- Once a crash or a failed alarm has spoiled the state in memory, it is never packed again.
"""

from dataclasses import dataclass
from enum import Enum, IntEnum, auto

from clusterkit.services.keyed.model.options import Save

CAPTURE_BUDGET = 64 << 10
"""The bytes that ``save="after"`` captures between two writes. A large, busy state is not packed after each handler."""


class Phase(IntEnum):
    """How far an actor has got. It only moves down this list, and may skip phases."""

    STARTING = auto()
    """``init`` or its ``handle_continue`` has not finished, so the changes of tasks wait."""
    RUNNING = auto()
    """The only phase in which the state is captured for tasks."""
    ENDING = auto()
    """The actor's tasks are being cancelled, perhaps in the middle of a change. Nothing is packed in the background."""
    CRASHED = auto()
    """A task or a concurrent handler has failed. The actor stops when the present turn has ended."""
    SPOILED = auto()
    """The changes that have not been captured are discarded."""


class Postponed(Enum):
    """The condition of the changes of finished handlers, with ``save="after"``."""

    CAPTURED = auto()
    """All changes are captured or written."""
    UNCAPTURED = auto()
    """Some changes exist only in the actor's fields, because `CAPTURE_BUDGET` is used up."""
    OVERDUE = auto()
    """Like `UNCAPTURED`, and the timer has found a turn running. The next handler that finishes saves them."""
    OVERDUE_CAPTURED = auto()
    """The changes were `OVERDUE`, and have since been captured for a task."""


class Unsaved(Enum):
    """Whose changes the state has during a turn, beyond those that are captured or written."""

    CLEAN = "clean"
    TURN = "turn"
    MIXED = "mixed"


class Effect(Enum):
    """Something that the driver has to do."""

    SAVE = auto()
    """Pack the state and start writing it."""
    CAPTURE = auto()
    """Capture the state, and call `SavingMachine.captured`."""
    CAPTURE_FOR_TASKS = auto()
    """Capture the state if it can be saved, and then call `SavingMachine.captured_for_tasks`."""
    WRITE_CAPTURED = auto()
    """Start writing the last capture."""
    START_TIMER = auto()
    """Call `SavingMachine.timer_fired` after the delay of ``save="after"``."""
    START_POLLING = auto()
    """Call `SavingMachine.polled` periodically. Stop after a call before which `needs_polling` returned False."""
    RELEASE_HELD = auto()
    """Send the held replies once the write that has been started is done."""
    REFUSE_HELD = auto()
    """Fail the held replies."""


class Reply(Enum):
    """The decision about a reply during an alarm, or when the state is spoiled."""

    SEND = auto()
    REFUSE = auto()
    HOLD = auto()
    """The reply waits for `Effect.RELEASE_HELD` or `Effect.REFUSE_HELD`."""
    AFTER_WRITE = auto()
    """The reply waits until the last capture is written."""
    AFTER_SAVE = auto()
    """The reply waits until the whole state is saved, with the changes that the alarm has made so far."""


Effects = tuple[Effect, ...]

# These are needed for each message, so they are made and looked up only once.
ONLY_SAVE, ONLY_CAPTURE = (Effect.SAVE,), (Effect.CAPTURE,)
_SPOILED, _CAPTURED, _UNCAPTURED = Phase.SPOILED, Postponed.CAPTURED, Postponed.UNCAPTURED
_OVERDUE = (Postponed.OVERDUE, Postponed.OVERDUE_CAPTURED)


@dataclass(slots=True)
class SavingMachine:
    """The saving of one actor. Where an event takes ``in_turn``, that says whether a turn is unfinished.

    >>> machine = SavingMachine("after")
    >>> [effect.name for effect in machine.handler_finished()]
    ['START_TIMER', 'CAPTURE']
    >>> [effect.name for effect in machine.timer_fired(in_turn=True)]
    ['WRITE_CAPTURED']
    """

    save: Save
    phase: Phase = Phase.STARTING
    postponed: Postponed = Postponed.CAPTURED
    captured_bytes: int = 0
    """The bytes that have been captured since the last write, with ``save="after"``."""
    has_timer: bool = False
    """Whether the timer of ``save="after"`` is running. That is always so while changes are `Postponed.UNCAPTURED`."""
    in_alarm: bool = False
    """Whether the handler of an alarm is running. Only then are replies held."""
    is_guarded: bool = False
    """Always ``in_alarm or is_spoiled``. A reply is then a `reply_during_alarm` or a `reply_when_spoiled`."""
    tasks: int = 0
    has_ended_task: bool = False
    """Whether a task has ended since the last capture for tasks."""

    @property
    def is_spoiled(self) -> bool:
        """Whether the state in memory must never be packed again."""
        return self.phase is _SPOILED

    @property
    def has_uncaptured(self) -> bool:
        """Whether changes that have been acknowledged exist only in the actor's fields."""
        return self.postponed in (Postponed.UNCAPTURED, Postponed.OVERDUE)

    # -- the life cycle

    def started(self) -> None:
        """``init`` and its ``handle_continue`` have finished."""
        self.phase = max(self.phase, Phase.RUNNING)

    def ending(self) -> None:
        """The actor begins to cancel its tasks."""
        self.phase = max(self.phase, Phase.ENDING)

    def crashed(self) -> None:
        """A task or a concurrent handler has failed."""
        self.phase = max(self.phase, Phase.CRASHED)

    def spoiled(self) -> None:
        """A handler has failed in the middle of a change. The actor must stop."""
        if self.save != "never":
            self.phase, self.is_guarded = Phase.SPOILED, True

    def killing(self, *, in_turn: bool) -> Effects:
        """The actor is about to be `spoiled` by a kill. If it has uncaptured changes, the whole state is saved."""
        if self.has_uncaptured or self.save == "never":
            return self.save_needed()
        effects = self._capture_for_tasks() if self.tasks and not in_turn else ()
        return (*effects, Effect.WRITE_CAPTURED)

    def closed(self) -> Effects:
        """The actor has exited. Code that ignores its cancellation may still be running."""
        self.spoiled()
        return self._end_holding()

    # -- handlers

    def handler_finished(self) -> Effects:
        """A handler or a callback has finished, and its changes may be acknowledged."""
        if self.save == "never" or self.phase is _SPOILED:
            return ()
        if self.save == "before":
            return ONLY_SAVE
        if self.postponed in _OVERDUE:
            return self.save_needed()
        if self.captured_bytes >= CAPTURE_BUDGET:
            self.postponed = _UNCAPTURED
            return self._start_timer()
        self.postponed = _CAPTURED  # the next handler may crash or hang in the middle of a change
        return ONLY_CAPTURE if self.has_timer else self._start_timer() + ONLY_CAPTURE

    def captured(self, size: int) -> None:
        """`Effect.CAPTURE` has packed ``size`` bytes."""
        self.captured_bytes += size

    def save_needed(self) -> Effects:
        """The present state has to be written now, whatever the ``save`` option says about delays."""
        if self.save == "never" or self.phase is _SPOILED:
            return ()
        self.postponed, self.captured_bytes = Postponed.CAPTURED, 0
        return ONLY_SAVE

    def timer_fired(self, *, in_turn: bool) -> Effects:
        """The delay of ``save="after"`` is over."""
        self.has_timer = False
        if not in_turn and self.phase < Phase.ENDING:
            return self.save_needed()
        self.postponed = Postponed.OVERDUE if self.has_uncaptured else Postponed.CAPTURED
        self.captured_bytes = 0
        if self.has_uncaptured and self.phase < Phase.ENDING:  # the running handler may finish without a reply
            return (Effect.WRITE_CAPTURED, *self._start_timer())
        return (Effect.WRITE_CAPTURED,)

    def _start_timer(self) -> Effects:
        if self.has_timer:
            return ()
        self.has_timer = True
        return (Effect.START_TIMER,)

    # -- alarms

    def alarm_began(self) -> None:
        """The handler of an alarm begins. The state has just been saved."""
        self.in_alarm = self.is_guarded = True

    def alarm_ended(self) -> Effects:
        """The handler of an alarm has ended, and its changes have been saved, undone or `spoiled`."""
        effects = self._end_holding()
        self.in_alarm, self.is_guarded = False, self.is_spoiled
        return effects

    def whole_save_needed(self) -> Effects:
        """The state has to be written with the changes of an unfinished turn."""
        return (*self.save_needed(), *self._end_holding())

    def _end_holding(self) -> Effects:
        if not self.in_alarm:
            return ()
        return (Effect.REFUSE_HELD,) if self.is_spoiled else (Effect.RELEASE_HELD,)

    @staticmethod
    def reply_during_alarm(unsaved: Unsaved, *, is_from_alarm: bool, is_awaited: bool, has_changed: bool) -> Reply:
        """Return what a reply has to wait for while the handler of an alarm is running.

        ``is_from_alarm`` says that the alarm sends the reply itself, and ``is_awaited`` that the alarm waits for the
        reply. ``has_changed`` is False if the state is known to be the same as when an awaited call began.
        """
        if is_awaited:  # so it cannot wait for the alarm
            return Reply.AFTER_SAVE if unsaved is Unsaved.MIXED and has_changed else Reply.AFTER_WRITE
        if unsaved is Unsaved.MIXED or (unsaved is Unsaved.TURN and is_from_alarm):
            return Reply.HOLD
        return Reply.AFTER_WRITE

    @staticmethod
    def reply_when_spoiled(*, is_error: bool, is_from_terminate: bool) -> Reply:
        """Return whether to send or to refuse a reply whose changes can no longer be saved."""
        return Reply.SEND if is_error or is_from_terminate else Reply.REFUSE

    # -- tasks

    def task_started(self) -> Effects:
        """The actor has created a task."""
        if self.save == "never":
            return ()
        self.tasks += 1
        return (Effect.START_POLLING,)

    def task_ended(self, *, in_turn: bool) -> Effects:
        """A task of the actor has ended."""
        if self.save == "never":
            return ()
        self.tasks -= 1
        self.has_ended_task = True
        effects = () if in_turn else self._capture_for_tasks()
        if self.save == "before" and self.phase < Phase.ENDING:
            return (*effects, Effect.WRITE_CAPTURED)
        return effects

    def turn_beginning(self) -> Effects:
        """A handler is about to change a state that tasks may have changed since the last capture."""
        return self._capture_for_tasks()

    def needs_polling(self, *, in_turn: bool, has_new_alarms: bool) -> bool:
        """Return whether polling must continue after the next `polled`. Call it first, with the same arguments."""
        if self.phase >= Phase.ENDING:
            return False
        return self.tasks > 0 or (in_turn and (self.has_ended_task or has_new_alarms))

    def polled(self, *, in_turn: bool, has_new_alarms: bool) -> Effects:
        """It is time to save what tasks have changed, and alarms that no reply has saved."""
        if self.phase >= Phase.ENDING:
            return ()
        if not (self.tasks or self.has_ended_task or has_new_alarms):
            return () if self.has_timer else (Effect.WRITE_CAPTURED,)
        effects = () if in_turn else self._capture_for_tasks()
        return (*effects, Effect.WRITE_CAPTURED)

    def _capture_for_tasks(self) -> Effects:
        if self.save == "never" or self.phase is not Phase.RUNNING:
            return ()
        self.has_ended_task = False
        return (Effect.CAPTURE_FOR_TASKS,)

    def captured_for_tasks(self) -> None:
        """`Effect.CAPTURE_FOR_TASKS` has succeeded."""
        if self.postponed is Postponed.UNCAPTURED:
            self.postponed = Postponed.CAPTURED
        elif self.postponed is Postponed.OVERDUE:
            self.postponed = Postponed.OVERDUE_CAPTURED
