"""Decides when the state of an actor by key is saved: for replies, for its tasks, and for ``save_state``.

Rules:

- A reply leaves once the changes that it may acknowledge are saved, or with ``save="after"`` captured.
- A save for a task never includes the changes of an unfinished turn. Only ``save_state`` includes an unfinished
  alarm, and so does the reply to a call that the alarm itself is waiting for. `clusterkit.keyed.state.changes` tells them apart.
- Once a crash or a failed alarm has spoiled the state in memory, it is never captured again.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Iterator
from copy import copy
from functools import partial
from typing import Any, TypeVar

from clusterkit.actors.gen_server import Stop
from clusterkit.actors.process import Process
from clusterkit.actors.signals import reason_text
from clusterkit.core.backoff import Backoff
from clusterkit.core.contexts import contextmanager
from clusterkit.core.foreign_errors import text_of
from clusterkit.core.text import one_line
from clusterkit.errors import CallError, NotSaved, ServerDown, UsageError
from clusterkit.kernel.request import Request
from clusterkit.kernel.turns import current_turn
from clusterkit.kernel.waits import awaits
from clusterkit.keyed.model.options import Save
from clusterkit.keyed.state.actor_state import ActorState, Capture
from clusterkit.keyed.state.changes import ChangeTracker, Unsaved
from clusterkit.runtime import now

logger = logging.getLogger("clusterkit.actors")

R = TypeVar("R")
Release = Callable[[CallError | None], object]
"""Sends a reply that has waited, or the error that takes its place."""
Barrier = Callable[[Release], None]
"""Releases a reply later."""

_SAVE_AFTER = 0.5  # seconds from a change to its write, with save="after" and for a running task
_CAPTURE_BUDGET = 64 << 10  # bytes packed between two such writes; a large, busy state is not packed every time
_FRESH = 0.02  # seconds for which a capture stays good enough for a task that has not taken a step
_BATCH = 200  # actors whose tasks' changes are saved in one iteration of the loop
_PAUSES = 0.002, 0.1  # seconds between two looks at a turn that ``save_state`` waits for
_LONGEST_TURN = 60.0  # seconds for which it waits
_MAX_WARNINGS = 32  # for one class; the names of tasks and the tags of timers may contain keys


class Warnings:
    """Logs each warning about a class once, because thousands of keys may have the same cause."""

    def __init__(self) -> None:
        self._logged: dict[str, set[str]] = {}

    def log(self, kind: str, name: str, text: str) -> None:
        """Log a warning, unless one of this kind and name has been logged."""
        if name not in (names := self._logged.setdefault(kind, set())) and len(names) < _MAX_WARNINGS:
            names.add(name)
            logger.warning("%s", one_line(text))


class TaskSaves:
    """Saves the changes of the tasks of one class twice a second. One loop costs less than a timer for each actor."""

    def __init__(self) -> None:
        self._actors: dict[SavingProcess, None] = {}
        self._has_actors = asyncio.Event()

    def add(self, actor: "SavingProcess") -> None:
        """Call the actor's `SavingProcess.save_in_background` until it has nothing left to save."""
        self._actors[actor] = None
        self._has_actors.set()

    async def run(self) -> None:
        """Keep saving, until cancelled."""
        while await self._has_actors.wait():
            await asyncio.sleep(_SAVE_AFTER)
            for number, actor in enumerate(list(self._actors), 1):
                if not actor.save_in_background():
                    del self._actors[actor]
                if number % _BATCH == 0:
                    await asyncio.sleep(0)
            if not self._actors:
                self._has_actors.clear()


class SavingProcess(Process):
    """A process with saved state. Its subclass sets the annotated attributes that have no value here."""

    copies_replies = True

    state: ActorState
    _save: Save
    _shown: str
    _task_saves: TaskSaves
    _warnings: Warnings

    # These stay in the class until they change, which keeps an idle actor small.
    is_guarded = False
    """Whether replies must ask `barrier_for` instead of calling `commit`."""
    is_watched = False
    """Whether `before_handler` must be called."""
    _is_spoiled = False
    _has_crashed = False  # set as soon as a task has failed, although the actor stops only between two turns
    _is_ending = False  # whether it has crashed, or is cancelling its tasks
    _has_continued = False  # whether ``init`` and its ``handle_continue`` have finished
    _changes: ChangeTracker | None = None
    _held: list[Release] | None = None  # while an alarm's handler runs: the replies that wait for it
    _callbacks_began: dict[Request, Capture | None]  # then also: the state at the start of each call that it waits for
    _task_count = 0
    _has_task_changes = False  # whether a task has ended, and its last changes may not be captured
    _task_captured_at = 0.0
    _save_timer: asyncio.TimerHandle | None = None
    _is_save_overdue = False
    _captured_bytes = 0  # since the last write, with save="after"
    _has_uncaptured = False  # whether a handler has finished since the state was last packed

    @property
    def changes(self) -> ChangeTracker:
        """The tracker of this actor's changes."""
        if self._changes is None:
            self._changes = ChangeTracker(self, self.state, self._side_tasks, self.note_crash)
        return self._changes

    def _side_tasks(self) -> Iterable[asyncio.Task[Any]]:
        return () if self._side is None else self._side.tasks

    # -- after a handler

    def commit(self) -> bool:
        """Save any changes as the ``save`` option requires. Return whether a reply may be sent immediately."""
        if self._save == "before":
            return self.state.save()
        if self._save == "never":
            return True
        if self._is_save_overdue:
            self._save_now()
            return self.state.failure is None
        if self._save_timer is None:
            self._save_timer = self.kernel.loop.call_later(_SAVE_AFTER, self._save_between_turns)
        self._has_uncaptured = self._captured_bytes >= _CAPTURE_BUDGET
        if not self._has_uncaptured:  # the next handler may crash or hang in the middle of a change
            self._captured_bytes += self.state.capture()
        return self.state.failure is None

    def _save_between_turns(self) -> None:
        self._save_timer = None
        if self._is_between_turns and not self.mailbox.closing:
            self._save_now()
        else:  # a handler may be in the middle of a change
            self._is_save_overdue, self._captured_bytes = self._has_uncaptured, 0
            self.state.save_captured()
            if self._has_uncaptured and not self._is_ending:  # that handler may finish without a reply
                self._save_timer = self.kernel.loop.call_later(_SAVE_AFTER, self._save_between_turns)

    @property
    def _is_between_turns(self) -> bool:
        """Whether every turn so far has finished well. A turn's task reports its failure after the turn has ended."""
        return self.current is None and self._turn_task is None and not self._is_ending

    def _save_now(self) -> None:
        if not self._is_spoiled:
            self._is_save_overdue = self._has_uncaptured = False
            self._captured_bytes = 0
            self.state.save()

    def _spoil(self) -> None:
        """Discard the changes that have not been captured. The actor must stop."""
        if self._save != "never":
            self._is_spoiled = self.is_guarded = self._is_ending = True

    def cancel_handlers(self) -> None:
        """Kill the actor, because the changes of a cancelled handler must not be saved."""
        if not self.is_exiting:
            self.kill()

    def note_crash(self) -> None:
        """Stop saving in the background, because a failure is about to stop the actor."""
        self._has_crashed = self._is_ending = True

    def fail(self, error: BaseException) -> None:
        """Crash the actor because one of its tasks failed."""
        if not issubclass(type(error), Stop):
            self.note_crash()
        super().fail(error)

    # -- replies during an alarm

    @contextmanager
    def _guarding_alarm(self, method: str) -> Iterator[None]:
        """Keep the changes of an alarm's handler out of other saves. The block saves them, or calls `_spoil`."""
        self._held, self._callbacks_began = [], {}
        self.is_guarded = self.is_watched = True
        self.changes.begin_alarm(method)
        try:
            yield
        finally:
            self._release_held()
            self._held = None
            del self._callbacks_began
            self.changes.end_alarm()
            self.is_guarded, self.is_watched = self._is_spoiled, bool(self._task_count)

    def _release_held(self) -> None:
        """Let the held replies wait for the write that has just been started, or fail them."""
        if self._held:
            held, self._held = self._held, []
            for release in held:
                self._refuse_reply(release) if self._is_spoiled else self.state.when_saved(release)

    def barrier_for(self, request: Request, *, is_error: bool) -> Barrier | None:
        """Save what may be saved for a reply during an alarm or after a crash. Return what it has to wait for."""
        if self._is_spoiled:
            is_terminate = self.current is not None and self.current.handler == "terminate"
            return None if is_error or is_terminate else self._refuse_reply
        assert self._held is not None
        unsaved = self.changes.unsaved()
        if self.turn in (request.chain or ()):
            self._save_for_callback(request, unsaved)
        elif unsaved is Unsaved.MIXED or (unsaved is Unsaved.TURN and self.changes.is_in_turn()):
            return self._held.append
        self.state.save_captured()
        return self.state.when_saved

    def _save_for_callback(self, request: Request, unsaved: Unsaved) -> None:
        """Save the changes of a call that the alarm is waiting for, and that therefore cannot wait for the alarm."""
        began, present = self._callbacks_began.pop(request, None), self.state.peek()
        if unsaved is Unsaved.MIXED and (began is None or present is None or not present.equals(began)):
            text = (
                f"an alarm of {self._shown} waits for a call to {request.handler}, which changes the state. The changes"
                " that the alarm had made until then are saved with it, and stay if the alarm fails and runs again"
            )
            self._warnings.log("callback", request.handler, text)
            self._save_whole()

    def _refuse_reply(self, release: Release) -> None:
        text = f"{self.mailbox.shown} stopped before the changes of this call were saved"
        release(ServerDown(text, executed="maybe"))

    def before_handler(self, request: Request) -> None:
        """Capture the state before a handler changes it, if tasks or an alarm need that."""
        if request is self.current:
            if self.changes.has_stepped or self.since >= self._task_captured_at + _FRESH:
                self._capture_for_tasks()
        elif self._held is not None and self.turn in (request.chain or ()):
            self._callbacks_began[request] = self.state.peek()

    # -- tasks

    def watch(self, work: Coroutine[Any, Any, R], *, is_task: bool) -> Coroutine[Any, Any, R]:
        """Return the coroutine that runs a task, a concurrent handler or a deferred reply."""
        if not (is_task or self.state.alarms or self.is_watched):  # should an alarm follow, it has an unknown author
            return work
        if self._save == "never" or not asyncio.iscoroutine(work):
            return work
        return self.changes.watch(work, "task" if is_task else "call")

    def create_task(self, work: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Run a task of the actor, and save its changes."""
        task = super().create_task(work)
        if self._save != "never":
            self._task_count += 1
            self.is_watched = True
            self._task_saves.add(self)
            task.add_done_callback(self._task_ended, context=self._tasks.context.copy())
        return task

    def _task_ended(self, _: object) -> None:
        self._task_count -= 1
        self.is_watched = bool(self._task_count) or self._held is not None
        self._has_task_changes = True
        if self._is_between_turns:
            self._capture_for_tasks()
        if self._save == "before" and not self._is_ending:
            self.state.save_captured()

    def save_alarms_soon(self) -> None:
        """Make sure that new alarms are saved and ring, even if no reply follows."""
        if self.state.alarms:
            self._task_saves.add(self)

    def save_in_background(self) -> bool:
        """Save what tasks have changed, and alarms that no reply has saved. Return whether to do so again later."""
        if self._is_ending:
            return False
        has_new_alarms = self.state.alarms != self.state.newest.alarms
        is_needed = bool(self._task_count or self._has_task_changes or has_new_alarms)
        if is_needed and self._is_between_turns:
            self._capture_for_tasks()
        if is_needed or self._save_timer is None:
            self.state.save_captured()
        return bool(self._task_count) or (is_needed and not self._is_between_turns)

    def _capture_for_tasks(self) -> None:
        """Capture the state. A task may be halfway through a change, so one that cannot be saved is not an error yet."""
        if self._is_ending or not self._has_continued:
            return
        self.changes.has_stepped = self._has_task_changes = False
        self._task_captured_at = self.kernel.now()
        if (present := self.state.peek()) is not None and self.state.keep(present):
            self._has_uncaptured = False
            self.changes.note_saved()
            return
        try:
            self.state.check()
        except Exception as error:  # noqa: BLE001 - packing runs the code of the user's types
            self._warnings.log("task", "", f"a change by a task of {self._shown} cannot be saved: {text_of(error)}")

    # -- `GenServer.save_state`

    async def save_state(self) -> None:
        """Return when the present state is saved. Raises `NotSaved`."""
        if self._save == "never":
            raise UsageError(f'{type(self.actor).__name__} has save="never", so save_state() cannot save anything')
        await self._wait_for_turn_to_end()
        if self._is_spoiled:
            raise NotSaved(f"{self._shown} has crashed, so its last changes are discarded", reason="invalid")
        self._save_whole()
        saved: asyncio.Future[CallError | None] = self.kernel.loop.create_future()
        self.state.when_saved(partial(_resolve, saved))
        if (failure := await saved) is not None:
            raise copy(failure)

    async def commit_task(self) -> None:
        """Treat the changes of the running task as a reply would: save them, or with ``save="after"`` capture them."""
        if self._save == "after":
            await self._wait_for_turn_to_end()
            if not self._is_spoiled and self.commit():
                return
        if self._save != "never":
            await self.save_state()

    def _save_whole(self) -> None:
        """Start saving the state, with the changes of an unfinished turn."""
        self._save_now()
        self.changes.note_saved()
        self._release_held()

    async def _wait_for_turn_to_end(self) -> None:
        """Wait while the state has changes of a turn that the caller is not part of, unless that turn waits for it."""
        pauses, turn, deadline = Backoff(*_PAUSES), None, 0.0
        while not (self._is_spoiled or self._may_save_whole()):
            if self.current is not turn or not deadline:
                turn, deadline = self.current, now() + _LONGEST_TURN
            elif now() >= deadline:
                text = f"save_state() has waited for {_LONGEST_TURN:g} s until {self._shown} finishes {self.handling!r}"
                raise NotSaved(f"{text}: call it there, or let that handler return first", executed="maybe")
            await asyncio.sleep(pauses.next())

    def _may_save_whole(self) -> bool:
        if self.current is None:
            return self._turn_task is None and not self._has_crashed
        caller = current_turn()
        if caller is not None and caller.holder is self and (self._held is None or self.turn in (caller.chain or ())):
            return True  # its reply would save the same
        if self.changes.is_in_turn() or self.changes.unsaved() is Unsaved.CLEAN:
            return True
        return self.turn_task is not None and awaits(self.turn_task, asyncio.current_task())

    # -- stopping

    async def _end_tasks(self) -> None:
        self._is_ending = True
        await super()._end_tasks()

    def _cancel_timers(self) -> None:
        if self._save_timer is not None:
            self._save_timer.cancel()

    def _close(self, reason: object) -> None:
        if self._has_uncaptured and self.state.failure is None:
            text = 'the last changes of %s may be lost: it has save="after", and stopped (%s) before they were saved'
            logger.warning(text, self._shown, one_line(reason_text(reason)))
        if self.state.is_saving:
            text = (
                f"{self.mailbox.shown} was stopped before a majority had confirmed a change: it may or may not be saved"
            )
            self.state.fail(NotSaved(text, reason="unconfirmed", executed="maybe"))
        self._spoil()
        self._release_held()
        self._cancel_timers()
        super()._close(reason)


def _resolve(future: "asyncio.Future[R]", result: R) -> None:
    if not future.done():  # its task may have been cancelled
        future.set_result(result)
