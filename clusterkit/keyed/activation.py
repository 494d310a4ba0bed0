"""One run of the actor of a key: it loads the state, handles messages as any actor does, saves, and ends.

Rules: once a run has refused a message, it refuses all later ones, so senders can repeat theirs in order
(`clusterkit.keyed.sender`). After a crash nothing is saved that the failed handler has changed.
"""

import asyncio
import inspect
import logging
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from clusterkit.actors.gen_server import GenServer, Stop
from clusterkit.actors.process import Process
from clusterkit.actors.signals import NORMAL, SHUTDOWN, TimerFired
from clusterkit.core.text import one_line
from clusterkit.errors import ClusterError, ConfigError, NotSaved, UsageError
from clusterkit.kernel.request import SIGNAL, Request
from clusterkit.keyed.alarms import AlarmClock
from clusterkit.keyed.dispatch import ALARM, KeyedDispatcher
from clusterkit.keyed.handover import KeyHandover
from clusterkit.keyed.options import Save
from clusterkit.keyed.snapshot import Alarm, first_due, unix_time
from clusterkit.keyed.state import ActorState, Persistence
from clusterkit.runtime import wall_time

logger = logging.getLogger("clusterkit.actors")

_SAVE_AFTER = 0.5  # seconds from a change to its write, with save="after"
_GRACE = 2.0  # seconds for concurrent handlers and deferred replies to finish, when the actor is to end


class ClassContext(NamedTuple):
    """What the activations of one class share."""

    save: Save
    persistence: Persistence
    handover: KeyHandover
    alarm_clock: AlarmClock


class Activation(Process):
    """The process of an actor by key. Further arguments are those of `Process`."""

    dispatcher = KeyedDispatcher

    def __init__(self, context: ClassContext, key: str, shown: str, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.key = key
        self.state = ActorState(context.persistence, self.actor, key, shown, self._written)
        self.start_error: Exception | None = None
        self._context = context
        self._epoch = -1  # in which the state was last compared with the store
        self._save_timer: asyncio.TimerHandle | None = None
        self._grace_timer: asyncio.TimerHandle | None = None
        self._is_alarm_queued = self._is_save_overdue = False

    # -- start and end

    async def _init(self) -> None:
        try:
            await self._load()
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
        if self._context.save != "never" and not self.mailbox.closing:
            await self.state.load()
            self._set_alarm_clock()

    async def _wait_for_handover(self) -> int:
        """Wait until other members have released this key; return the epoch in which they were asked."""
        epoch = self._context.handover.epoch
        await self._context.handover.wait_for(self.key, lambda: not self.mailbox.closing)
        return epoch

    async def _go_on(self) -> None:
        await super()._go_on()
        self.commit()

    async def _terminate(self, reason: object) -> None:
        await super()._terminate(reason)
        self._cancel_timers()
        if self._context.save != "never" and not isinstance(reason, BaseException):
            self.state.save()
        await self.state.flush()

    def retire(self, reason: str = SHUTDOWN) -> None:
        """End after the handlers that are running. Queued messages go back to their senders."""
        if self.mailbox.closing:
            return
        if self.mailbox.has_system:  # such as the failure of a task, which must not be dropped with the queue
            self.stop(reason, drain=False)
            return
        self.kernel.unregister(self.mailbox)
        self.stop(reason)
        if self.current is not None or self._running:
            self._grace_timer = self.kernel.loop.call_later(_GRACE, lambda: self.stop(reason, drain=False))

    def _close(self, reason: object) -> None:
        if self.state.is_saving:
            text = (
                f"{self.mailbox.shown} was stopped before a majority had confirmed a change: it may or may not be saved"
            )
            self.state.fail(NotSaved(text, reason="unconfirmed", executed="maybe"))
        self._cancel_timers()
        super()._close(reason)

    def _cancel_timers(self) -> None:
        for timer in (self._save_timer, self._grace_timer):
            if timer is not None:
                timer.cancel()

    @property
    def is_idle(self) -> bool:
        """Whether it has started, and has no message, task or open call."""
        if not self.started.done() or self.mailbox.closing or self.current is not None or len(self.mailbox):
            return False
        time = self.kernel.loop.time()
        has_tasks = self._side is not None and len(self._side.tasks)
        return not (has_tasks or any(request.is_awaited(time) for request in self.handlers.open))

    # -- state

    @property
    def is_verified(self) -> bool:
        """Whether the holders are the same as when the state was last compared with the store."""
        return self._epoch == self._context.handover.epoch

    async def verify(self) -> bool:
        """Compare the state with the store, and return whether the actor may go on; else it ends. Raises `NoQuorum`."""
        epoch = await self._wait_for_handover()
        is_current = False
        try:
            is_current = self._context.save == "never" or await self.state.is_current()
        finally:
            if not is_current:
                self.retire()
        if self.mailbox.closing:
            return False
        self._epoch = epoch
        return True

    def commit(self) -> bool:
        """Save what has changed, as the option ``save`` says; return whether a reply may leave at once."""
        save = self._context.save
        if save == "before":
            return self.state.save()
        if save == "after" and self._save_timer is None:
            self._save_timer = self.kernel.loop.call_later(_SAVE_AFTER, self._save_between_turns)
        elif self._is_save_overdue:
            self._save_now()
        return True

    def _save_between_turns(self) -> None:
        self._is_save_overdue = True
        if self.current is None and not self.mailbox.closing:  # else a handler may be in the middle of a change
            self._save_now()

    def _save_now(self) -> None:
        self._save_timer, self._is_save_overdue = None, False
        self.state.save()

    def _written(self, failure: NotSaved | None) -> None:
        if failure is None:
            self._set_alarm_clock()
        else:
            logger.warning("%s", one_line(str(failure)))
            self.retire()

    def delete_state(self) -> None:
        """Delete the snapshot with the next save, and end."""
        self.state.is_deleted = True
        self.state.alarms.clear()
        self.retire(NORMAL)

    # -- alarms

    def remind(self, tag: str, when: datetime | timedelta | float, period: float | None) -> None:
        """Set an alarm. One that repeats with the same period already keeps its time."""
        cls = type(self.actor)
        if not isinstance(tag, str):
            raise ConfigError(f"the tag of an alarm is a str, not {tag!r:.80}")
        if self._context.save == "never":
            raise UsageError(f'alarms are saved with the state, and {cls.__name__} has save="never": use send_after')
        if not takes_alarms(cls):
            raise UsageError(f"{cls.__name__} needs a method handle_info, which gets TimerFired({tag!r})")
        if self.state.is_deleted:
            raise UsageError("an actor cannot set an alarm after delete_state()")
        former = self.state.alarms.get(tag)
        if period is None or former is None or former.period != period:
            self.state.alarms[tag] = Alarm(unix_time(when, wall_time()), period)

    def _set_alarm_clock(self) -> None:
        self._context.alarm_clock.set(self.key, first_due(self.state.saved.alarms))

    def wake(self) -> None:
        """Let the actor look for a due alarm, after the messages that are queued."""
        if not self._is_alarm_queued:
            self._is_alarm_queued = True
            self.mailbox.put_signal(Request(SIGNAL, ALARM, (), None, self.kernel.id))

    async def handle_alarm(self) -> None:
        """Handle the alarm that has been due for the longest time. It stays set until its handler has ended."""
        self._is_alarm_queued = False
        alarms = self.state.alarms
        tag = min(alarms, key=lambda each: alarms[each].at, default=None)
        if tag is None or (alarm := alarms[tag]).at > wall_time():
            if alarms == self.state.saved.alarms:  # else the next write sets the clock
                self._set_alarm_clock()
            return
        try:
            if inspect.isawaitable(done := self.actor.handle_info(TimerFired(tag))):
                await done
        except Stop:
            self._end_alarm(tag, alarm)
            raise
        self._end_alarm(tag, alarm)
        if self._context.save == "after":  # only a write sets the clock for the next alarm
            self.state.save()

    def _end_alarm(self, tag: str, alarm: Alarm) -> None:
        alarms = self.state.alarms
        if alarms.get(tag) is alarm:  # else its handler has set it again, or cancelled it
            del alarms[tag]
            if (following := alarm.after(wall_time())) is not None:
                alarms[tag] = following


def takes_alarms(cls: type[GenServer]) -> bool:
    """Return whether a class has a handler for alarms."""
    return cls.handle_info is not GenServer.handle_info
