"""One activation of a key's actor: it loads the state, handles messages like any actor, saves the state and stops.

Rules:

- Once an activation has refused a message, it refuses all later ones, so that senders can resend theirs in order
  (`clusterkit.services.keyed.sender`).
- Messages start in the order in which they left the mailbox, even when they must wait in `Activation.verify`.
- After a crash or a failed alarm, none of the failed handler's changes are saved
  (`clusterkit.services.keyed.model.saving`).
- The changes of answered calls are saved before ``terminate`` runs, because ``terminate`` may hang.
- The changes of answered calls are also written before a killed activation releases its key.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from contextlib import nullcontext, suppress
from datetime import datetime, timedelta
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeVar

from clusterkit.base.foreign_errors import printable
from clusterkit.core.actors.gen_server import GenServer, Stop
from clusterkit.core.actors.running.process import Process
from clusterkit.core.actors.running.stop_policy import AFTER_KILL, Phase
from clusterkit.core.actors.signals import KILLED, NORMAL, SHUTDOWN, AlarmInfo
from clusterkit.core.kernel.request import SIGNAL, Request
from clusterkit.core.kernel.turns import current_turn
from clusterkit.core.values.references import RECEIVER
from clusterkit.errors import CallTimeout, ClusterError, NotSaved, UsageError
from clusterkit.runtime import now, until
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.services.keyed.alarms.check import AlarmCheck
from clusterkit.services.keyed.alarms.clock import AlarmClock
from clusterkit.services.keyed.alarms.setting import check_alarm, describe_alarms, set_alarm
from clusterkit.services.keyed.model.options import ActorOptions
from clusterkit.services.keyed.model.saving import SavingMachine
from clusterkit.services.keyed.model.snapshot import JOB_TAG, Alarm
from clusterkit.services.keyed.placement.handover import KeyHandover
from clusterkit.services.keyed.running.dispatch import ALARM, KeyedDispatcher
from clusterkit.services.keyed.running.ringing import AlarmRunner, JobWrites
from clusterkit.services.keyed.running.time_limit import finishes_within
from clusterkit.services.keyed.state.actor_state import ActorState, Persistence
from clusterkit.services.keyed.state.saving import Saver, TaskSaves, Warnings

logger = logging.getLogger("clusterkit.actors")

R = TypeVar("R")

_GRACE = 2.0  # seconds that concurrent handlers and deferred replies get when the actor stops without moving
_HEAD_START = 1.0  # seconds that ``terminate`` waits until the changes of answered calls are written


Confirmed = tuple[int, str | None]
"""An epoch of the owner, and a sender's confirmation of the store's leader in it (`services.keyed.grants`)."""


class ClassContext(NamedTuple):
    """The objects that the activations of one class share."""

    options: ActorOptions
    persistence: Persistence
    handover: KeyHandover
    alarm_clock: AlarmClock
    alarm_check: AlarmCheck
    task_saves: TaskSaves
    warnings: Warnings
    moving: set[str]  # the running keys that have to stop, because they have had another owner


class Activation(Process):
    """The process of an actor by key. The remaining arguments are passed to `Process`."""

    dispatcher = KeyedDispatcher
    handlers: KeyedDispatcher
    copies_replies = True
    can_own = False  # an owned actor would be lost at each move, and block the key while it drains
    _rings = 0  # how many of its turns were for alarms
    unadmitted = 0  # messages that have left the mailbox, and wait in `verify`
    is_sealed = False  # whether `free_key` has been called; it then answers and saves nothing more

    def __init__(
        self, context: ClassContext, key: str, shown: str, confirmed: Confirmed | None, *args: Any, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.key = key
        self.state = ActorState(context.persistence, self.actor, key, shown, self._written, self._is_settled)
        machine = SavingMachine(context.options.save)
        self.saver = Saver(self, self.state, machine, self._background_tasks, context.task_saves, context.warnings)
        self.job_writes = JobWrites(self, self.state, context.persistence.writers)
        self.start_error: Exception | None = None
        self.alarm_error: BaseException | None = None
        """The error of a failed alarm, if it has stopped this activation."""
        self._context = context
        self._confirmed = confirmed
        self._epoch = -1  # the epoch in which the state was last compared with the store
        self._grace_timer = ResettableTimer(self.kernel.loop)
        self.is_awake = False
        """Whether the signal for a due alarm is queued or being handled."""
        self._is_interrupted = False  # whether it is stopping for a reason that the actor did not choose
        self._is_closed = False

    # -- starting and stopping

    async def _init(self) -> None:
        RECEIVER.set(self.kernel)  # for the references in its state
        try:
            await self._load()
            if self.state.was_deleted:
                await self._await_new_message()
        except ClusterError as error:
            self._failed = self.start_error = error
            return
        if self.mailbox.closing:
            self._failed = SHUTDOWN
            return
        await super()._init()
        if isinstance(failure := self.started.exception(), Exception):
            self.start_error = failure

    async def _load(self) -> None:
        self._epoch = await self._wait_for_handover()
        if self._context.options.save != "never" and not self.mailbox.closing:
            (epoch, confirmation), self._confirmed = self._confirmed or (-1, None), None
            await self.state.load(confirmation if epoch == self._context.handover.epoch else None)
            self.set_alarm_clock()

    async def _await_new_message(self) -> None:
        """Stop if a deleted key gets only repeats, so that they run neither ``init`` nor ``terminate``."""
        self._grace_timer.call_later(_GRACE + self._context.options.idle_timeout, self.retire)
        while self.mailbox.next() is None:
            await self.mailbox.arrival
        self._grace_timer.cancel()

        await self.handlers.open_gate().answer_repeats()
        if self.mailbox.next() is None:
            self.retire()
        await self.verify()  # the key may have had another owner meanwhile

    async def _wait_for_handover(self) -> int:
        """Wait until other members have released this key; return the epoch in which they were asked."""
        epoch = self._context.handover.epoch
        await self._context.handover.wait_for(self.key, lambda: not self.mailbox.closing)
        return epoch

    def _callback(self, name: str, callback: Callable[..., Any], *args: Any) -> Coroutine[Any, Any, None]:
        work = super()._callback(name, callback, *args)
        if name == "handle_continue" or getattr(callback, "__func__", None) is getattr(GenServer, name):
            return work
        return self._in_time(name, work)

    async def _in_time(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Run ``init`` or ``terminate``. The key is blocked meanwhile, so raise `CallTimeout` if it takes too long."""
        options = self._context.options
        timeout = options.init_timeout if name == "init" else options.terminate_timeout
        text = f"{name} of {self.state.shown} did not finish within its {name}_timeout of {timeout:g} s"
        with self.state.watching_init() if name == "init" and options.save != "never" else nullcontext():
            if not await finishes_within(timeout, work, partial(self._abandon_callback, name, text)):
                raise CallTimeout(text, target=self.state.shown)

    def _abandon_callback(self, name: str, text: str) -> None:
        error = CallTimeout(text, target=self.state.shown)
        if name == "init":
            self.start_error = error
        self._abandon(text, error)

    def _abandon(self, text: str, reason: object) -> None:
        """Release the key, although a handler or callback is still running. It can no longer save anything."""
        logger.error("%s, and ignores cancellation: its code must re-raise CancelledError", text)
        for task in self._background_tasks():
            task.cancel()
        self._close(reason)

    async def _run_continues(self) -> None:
        await super()._run_continues()
        self.saver.note_started()
        self.commit()

    async def _terminate(self, reason: object) -> None:
        if self.is_sealed:  # its handler has caught the cancellation
            return

        self.mailbox.shut()
        self._cancel_timers()
        self._stop_timers()

        # Save before `terminate` runs, because it may hang. After a crash, only the captured changes are saved.
        if isinstance(reason, BaseException):
            self.saver.machine.spoiled()
        self.state.save_captured()
        self.state.checks_attributes = False  # no later message can miss an attribute that is set from here on
        await self._end_tasks()
        if gate := self.handlers.receipt_gate:
            gate.note_changes()
        self.saver.save_now()
        if self.state.is_saving:
            with suppress(TimeoutError):
                await until(now() + _HEAD_START, self.state.flush())

        await super()._terminate(reason)
        self._cancel_timers()
        if not self.saver.machine.is_spoiled:
            self.saver.save_now()
            await self._alarm_runner().enqueue_jobs()  # otherwise they would start the actor again
        await self.state.flush()

    async def _end_tasks(self) -> None:
        if self._is_interrupted:
            self._stop_timers()
            self._report_monitors()
            self._is_interrupted = False
            for name in self._background.unattended() if self._background is not None else ():
                text = "the task was cancelled because its key is moving or restarting"
                self.report_loss("task_cancelled", name, name, f"{text}: use an alarm for work that must finish")
        self.saver.machine.ending()
        await super()._end_tasks()
        if self.is_sealed:
            await self.state.flush()

    def _stop_timers(self) -> None:
        for timer in list(self.timers.live) if self._is_interrupted and self.has_timers else ():
            text = f"the timer {timer.tag!r:.80} was cancelled because its actor is idle, moving or restarting"
            advice = "use an alarm"
            if self._context.options.save == "never":
                advice += ', which needs another save= than "never"'
            self.report_loss("timer_cancelled", f"{timer.tag!r:.80}", "handle_info", f"{text}: {advice}")
        super()._stop_timers()

    def _report_monitors(self) -> None:
        for kind, what in self.watching.describe() if self._is_interrupted and "watching" in vars(self) else ():
            text = f"{what} was cancelled because its actor is idle, moving or restarting"
            advice = "keep what it watches in a field, and monitor or link again in init"
            self.report_loss("monitor_cancelled", kind, "handle_info", f"{text}: {advice}")

    def report_loss(self, code: str, name: str, method: str, text: str) -> None:
        """Report a cancelled task, timer or monitor as a dead letter, and log the first of each name."""
        self.kernel.dead(
            self.kernel.id, f"{self.state.shown}.{method}", text, "maybe" if method == name else "no", code
        )
        self._context.warnings.log(code, name, f"{self.state.shown}.{method}: {text}")

    def retire(self, reason: str = SHUTDOWN, *, grace: float = _GRACE) -> None:
        """Stop the actor after its running handlers have finished. Concurrent handlers get ``grace`` seconds.

        Queued messages go back to their senders.
        """
        if self.mailbox.closing:
            return
        self._is_interrupted = True
        self.state.save_captured()  # the running handler may not finish in time
        if self.mailbox.has_system:  # such as the failure of a task, which must not be dropped with the queue
            self.stop(reason, drain=False)
            return
        self.kernel.unregister(self.mailbox)
        self.stop(reason)
        if self.current is not None or self._running:
            self._grace_timer.call_later(grace, lambda: self.stop(reason, drain=False))

    def retire_if_moving(self) -> bool:
        """Begin to stop the actor now if its key is moving, and return whether the key is moving.

        A caller needs this key, so the key should not wait its turn among thousands of idle keys that are moving too.
        """
        if is_moving := self.key in self._context.moving:
            self.retire(grace=self._context.options.move_timeout)
        return is_moving

    def cancel_handlers(self) -> None:
        """Kill the actor, because the changes of a cancelled handler must not be saved."""
        if self.phase < Phase.TERMINATING:
            self.kill()

    async def free_key(self) -> None:
        """Kill the actor, and return when its key can start again. Queued messages go back to their senders."""
        if not (self.is_sealed or self._is_closed):
            self.is_sealed = self._is_interrupted = True
            self.kernel.unregister(self.mailbox)
            self.saver.seal()
            self._fail_started(KILLED)
            self.stop(KILLED, drain=False)  # for a handler that catches its cancellation
            self.kill()
        await self.state.flush()
        if not await self.join(AFTER_KILL) and not self._is_closed:
            self._abandon(f"{self.state.shown} was killed", KILLED)
            self.stop(KILLED, drain=False)  # closing has emptied the mailbox
            self.kill()  # a ``finally`` block may hang too

    @property
    def is_loading(self) -> bool:
        """Whether messages wait for the actor's start, or for a comparison of its state with the store."""
        return not self.started.done() or bool(self.unadmitted)

    def is_cast(self, request: Request) -> bool:
        """Whether this call is for a cast's handler."""
        handler = self.actor.__handlers__.get(request.handler)
        return handler is not None and handler.kind == "cast"

    def fail(self, error: BaseException) -> None:
        """Crash the actor because one of its tasks failed."""
        if not issubclass(type(error), Stop):
            self.saver.machine.crashed()
        super().fail(error)

    def _close(self, reason: object) -> None:
        if not self._is_closed:  # otherwise it has been abandoned
            self._is_closed = True
            self._report_monitors()
            self.saver.close(reason)
            self._grace_timer.cancel()
            super()._close(reason)

    def _cancel_timers(self) -> None:
        self.saver.cancel_timer()
        self._grace_timer.cancel()

    @property
    def is_idle(self) -> bool:
        """Whether the actor has started, and has no message, task, open call or pending ``send_after``."""
        if not self.started.done() or self.mailbox.closing or self.current is not None or len(self.mailbox):
            return False
        if self.has_timers and not all(timer.repeats for timer in self.timers.live):
            return False
        time = self.kernel.loop.time()
        has_tasks = self._background is not None and len(self._background.tasks)
        return not (has_tasks or any(request.is_awaited(time) for request in self.handlers.open.values()))

    @property
    def has_timers(self) -> bool:
        """Whether a timer may still fire. An actor with only repeating timers can be idle, or it would never stop."""
        return "timers" in vars(self) and bool(self.timers.live)

    # -- tasks

    def _background_tasks(self) -> Iterable[asyncio.Task[Any]]:
        return () if self._background is None else self._background.tasks

    def watch(self, work: Coroutine[Any, Any, R], *, is_task: bool) -> Coroutine[Any, Any, R]:
        """Return the coroutine that runs a task, a concurrent handler or a deferred reply."""
        return self.saver.watch(work, is_task=is_task)

    def create_task(self, work: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Run a task of the actor, and save its changes."""
        task = super().create_task(work)
        self.saver.task_started()
        task.add_done_callback(self.saver.task_ended, context=self._tasks.context.copy())
        return task

    async def commit_task(self) -> None:
        """Treat the changes of the running task as a reply would: save them, or with ``save="after"`` capture them."""
        if self._context.options.save == "after":
            await self.saver.wait_for_turn_to_end()
            if not self.saver.machine.is_spoiled and self.commit():
                return
        if self._context.options.save != "never":
            await self.saver.save_state()

    # -- state

    @property
    def is_verified(self) -> bool:
        """Whether the holders are the same as when the state was last compared with the store."""
        return self._epoch == self._context.handover.epoch

    def _next_request(self) -> Request | None:
        """Leave messages in the mailbox while earlier messages wait in `verify`.

        A later concurrent call could be verified sooner, and start first. It does not join those that wait either:
        they start one in each iteration of the event loop, so under steady load their line would never end.
        """
        if self.unadmitted and not self.mailbox.has_system:
            return None
        return super()._next_request()

    @cached_property
    def _admitting(self) -> asyncio.Lock:
        """Keeps the order of messages that left the mailbox together, before the first of them began to wait."""
        return asyncio.Lock()

    async def verify(self) -> bool:
        """Return True once the state is known to be current, or False if the actor is stopping. Raises `NoQuorum`."""
        async with self._admitting:
            # The holders may change again during a comparison. A message that then gave up the lock, and asked for it
            # again, would start after the messages behind it.
            while not (self.is_verified or self.mailbox.closing):
                await self._compare_with_store()
        return not self.mailbox.closing

    async def _compare_with_store(self) -> bool:
        """Return True if the state is current, or stop the actor. Raises `NoQuorum`."""
        epoch = await self._wait_for_handover()
        is_current = False
        try:
            is_current = self._context.options.save == "never" or await self.state.is_current()
        finally:
            if not is_current:
                self.retire()
        if self.mailbox.closing:
            return False
        self._epoch = epoch
        return True

    def commit(self) -> bool:
        """Save any changes as the ``save`` option requires. Return whether a reply may be sent immediately."""
        return self.saver.commit()

    async def save_state(self) -> None:
        """Return when the present state is saved. Raises `NotSaved`."""
        await self.saver.save_state()

    def _is_settled(self) -> bool:
        return self._background is None or (self.running_handlers <= 1 and not self.saver.machine.tasks)

    def _written(self, failure: NotSaved | None) -> None:
        if failure is None:
            self.set_alarm_clock()
        else:
            cause = printable(failure) if failure.reason == "invalid" else None  # the actor's own fields
            logger.warning("%s is stopping: %s", self.state.shown, failure, exc_info=cause, extra=self.log_fields)
            self.retire()

    def delete_state(self) -> None:
        """Delete the snapshot with the next save, and stop."""
        self.state.is_deleted = True
        self.state.alarms = {tag: alarm for tag, alarm in self.alarms.items() if alarm.job}
        self.retire(NORMAL)
        self._is_interrupted = False

    # -- alarms

    @property
    def alarms(self) -> dict[str, Alarm]:
        """The alarms by their tags."""
        return self.state.alarms

    def list_alarms(self) -> dict[str, AlarmInfo]:
        """Describe the alarms."""
        return describe_alarms(self.alarms)

    def remind(
        self, tag: str, when: datetime | timedelta | float, period: float | None, *, restart: bool = False
    ) -> None:
        """Set an alarm."""
        cls = type(self.actor)
        check_alarm(cls, tag)
        if self._context.options.save == "never":
            raise UsageError(f'alarms are saved with the state, but {cls.__name__} has save="never": use send_after')
        if self.state.is_deleted:
            raise UsageError("an actor cannot set an alarm after delete_state()")
        set_alarm(self.alarms, tag, when, period, restart=restart)
        self._note_new_alarm()

    def _note_new_alarm(self) -> None:
        """Have a new alarm saved soon, unless the running handler has set it and will save it when it finishes."""
        if (request := current_turn()) is not None and request.holder is self:
            is_cancellable = self.handlers.needs_tasks and self.handlers.is_cancellable(request)
            if not is_cancellable and (request is self.current or self.handlers.is_concurrent(request)):
                return
        self.saver.save_alarms_soon()

    def enqueue_after_save(self, job: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Add a job to the alarms, and return its id."""
        if self._context.options.save == "never":
            raise UsageError(f'{type(self.actor).__name__} has save="never": use node.jobs.enqueue')
        job_id, packed = self.node.jobs.producer.pack(job, args, kwargs)
        self.alarms.setdefault(JOB_TAG + job_id, Alarm(0.0, job=packed))
        self._note_new_alarm()
        return job_id

    def set_alarm_clock(self) -> None:
        """Schedule a wake-up of this key for the earliest of its saved alarms."""
        alarms = self.state.saved.alarms
        self._context.alarm_clock.follow(self.key, alarms)
        if alarms:
            self._context.alarm_check.note_saved(self.key, alarms)

    @property
    def has_only_rung(self) -> bool:
        """Whether the actor is idle, has handled nothing but alarms, and has no timer."""
        return 0 < self._rings == self.handled and self.is_idle and not self.has_timers

    def wake(self) -> None:
        """Make the actor check for a due alarm after its queued messages."""
        if not self.is_awake:
            self.is_awake = True
            self.mailbox.put_signal(Request(SIGNAL, ALARM, (), None, self.kernel.id))

    async def handle_alarm(self) -> None:
        """Handle the most overdue alarm. It stays set until its handler has finished."""
        self._rings += 1
        try:
            await self._alarm_runner().ring(self._context.alarm_check.changed_at)
        finally:
            self.is_awake = False  # not earlier: a second signal would keep the concurrent calls behind it waiting

    def _alarm_runner(self) -> AlarmRunner:
        return AlarmRunner(
            self, self.saver, self._context.options, self.set_alarm_clock, self._alarm_failed, self.job_writes
        )

    def _alarm_failed(self, error: BaseException) -> None:
        self.alarm_error, self._is_interrupted = error, True
