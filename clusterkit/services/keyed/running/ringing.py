"""Handles the due alarms of a running actor, and enqueues the jobs that were saved as alarms.

Rules:

- None of the changes of a failed handler are saved. If it has made any, the actor stops.
- A run that its process did not survive is a failure too (`clusterkit.services.keyed.alarms.watched_runs`).
- A job is enqueued only after a snapshot with its alarm has been saved, and the alarm is removed only after that.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from clusterkit.base.foreign_errors import printable
from clusterkit.base.text import one_line
from clusterkit.core.actors.gen_server import Stop
from clusterkit.core.actors.running.dispatch import Dispatcher
from clusterkit.core.actors.running.process import Process
from clusterkit.core.actors.signals import ENDS_ALL, reason_text
from clusterkit.core.kernel.events import STILL_TRIED
from clusterkit.core.kernel.request import SIGNAL, Request
from clusterkit.errors import ClusterError, Conflict, NotSaved
from clusterkit.runtime import Tasks, now, rng, wall_time
from clusterkit.services.keyed.alarms.setting import (
    REPORT_AFTER,
    alarm_signal,
    check_alarm,
    correct_alarms,
    due_alarm,
    end_alarm,
    next_occurrence,
)
from clusterkit.services.keyed.alarms.watched_runs import begin_run, end_run
from clusterkit.services.keyed.model.options import ActorOptions
from clusterkit.services.keyed.model.saving import Unsaved
from clusterkit.services.keyed.model.snapshot import JOB_TAG, Alarm
from clusterkit.services.keyed.running.dispatch import ALARM_SIGNAL
from clusterkit.services.keyed.state.actor_state import ActorState
from clusterkit.services.keyed.state.saving import Saver

logger = logging.getLogger("clusterkit.actors")

_REPLY_WAIT = 1.0  # seconds for which a reply waits for jobs


class JobWrites:
    """Enqueues the saved jobs of one actor, outside its turns, so that a reply need not wait for later handlers.

    Replies and the `AlarmRunner` share one write for each job, because a second write could revive a purged job.
    """

    __slots__ = ("_process", "_state", "_tasks", "by_tag")

    def __init__(self, process: Process, state: ActorState, tasks: Tasks) -> None:
        self._process, self._state, self._tasks = process, state, tasks
        self.by_tag: dict[str, asyncio.Task[None]] = {}
        """The writes whose outcome the `AlarmRunner` has not seen yet."""

    def start(self, tag: str, alarm: Alarm) -> asyncio.Task[None]:
        """Return the write of the job in a saved alarm."""
        if tag not in self.by_tag:
            write = self._process.node.jobs.producer.store_packed(tag.removeprefix(JOB_TAG), alarm.job)
            self.by_tag[tag] = self._tasks.spawn(write, "job", copy_context())
            # Retrieve any error, because the actor may stop before it awaits the write.
            self.by_tag[tag].add_done_callback(lambda task: task.cancelled() or task.exception())
        return self.by_tag[tag]

    def awaited(self) -> list[str]:
        """Return the tags of the jobs that a reply waits for: those that are saved, and have not failed yet."""
        alarms, saved = self._state.alarms, self._state.saved.alarms
        tags = [tag for tag, alarm in alarms.items() if alarm.job and not alarm.failures and tag in saved]
        return tags if tags and self._process.node.jobs.producer.delays_replies else []

    def start_all(self) -> asyncio.Task[Any] | None:
        """Start the writes of the `awaited` jobs, if any, and return a task that ends when a reply may be sent."""
        if writes := [self.start(tag, self._state.alarms[tag]) for tag in self.awaited()]:
            return self._tasks.spawn(asyncio.wait(writes, timeout=_REPLY_WAIT), "jobs")
        return None


class AlarmRunner:
    """Works on the alarms of one actor. It has no state of its own.

    ``set_clock`` schedules the next wake-up of the key, and ``on_failure`` gets an error that will stop the actor.
    """

    def __init__(
        self,
        process: Process,
        saver: Saver,
        options: ActorOptions,
        set_clock: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        job_writes: JobWrites,
    ) -> None:
        self._process = process
        self._saver = saver
        self._state = saver.state
        self._options = options
        self._set_clock = set_clock
        self._on_failure = on_failure
        self._job_writes = job_writes

    async def ring(self, holders_changed_at: float) -> None:
        """Handle the most overdue alarm. It stays set until its handler has finished.

        Its run is watched if it was due before ``holders_changed_at``, which is a time on the loop's clock.
        """
        correct_alarms(self._state.alarms)
        if (tag := due_alarm(self._state.alarms)) is None:
            if self._state.alarms == self._state.saved.alarms:
                self._set_clock()
            else:
                self._saver.save_now()  # the write sets the clock
            return

        self._saver.save_now()  # the state that is kept if the handler fails
        if self._state.failure is not None:
            return
        if (alarm := self._state.alarms[tag]).job:
            await self.enqueue_jobs()
        elif alarm.is_running:
            self._count_loss(tag, alarm)
        elif not alarm.losses and wall_time() - alarm.at < now() - holders_changed_at:
            await self._run(tag, alarm)
        elif begin_run(self._process.kernel, self, alarm):
            await self._run_watched(tag, alarm)

    async def _run_watched(self, tag: str, alarm: Alarm) -> None:
        """Save that an alarm is running, and then run it."""
        marked = self._state.alarms[tag] = alarm._replace(is_running=True)
        try:
            with suppress(NotSaved):
                await self._saver.save_state()
            self._saver.save_now()  # concurrent handlers have continued meanwhile
            if self._state.failure is None and self._state.alarms.get(tag) is marked:
                await self._run(tag, marked)
        except ENDS_ALL:  # a run that a stop has cancelled is not lost
            self._state.replace_alarm(tag, marked, alarm)
            raise
        finally:
            self._state.when_saved(lambda _: end_run(self._process.kernel, self))

    async def _run(self, tag: str, alarm: Alarm) -> None:
        """Run the handler. If it fails, its changes must not be saved, and a changed state is therefore spoiled."""
        with self._saver.guarding_alarm(self._process.actor.__alarms__.get(tag, "handle_info")):
            try:
                stop = await self._saver.changes.watch(self._deliver(tag), "alarm")
                self._state.check()
            except ENDS_ALL:  # the actor is stopping, and the alarm will run again
                if self._process.current is None or self._saver.changes.unsaved() is not Unsaved.CLEAN:
                    self._saver.machine.spoiled()
                raise
            except BaseException as error:
                if not self._retry_later(tag, alarm, error):
                    self._on_failure(error)
                    self._saver.machine.spoiled()
                    raise
                return

            # One write has both the handler's changes and the end of the alarm.
            end_alarm(self._state.alarms, tag, alarm)
            self._saver.save_now()  # even with save="after", because only a write sets the clock for the next alarm

        if stop is not None:
            raise stop

    async def _deliver(self, tag: str) -> Stop | None:
        cls = type(self._process.actor)
        check_alarm(cls, tag)  # its method may have been renamed, or exist only in a newer version: keep the alarm
        request = Request(SIGNAL, ALARM_SIGNAL, (alarm_signal(cls, tag),), None, self._process.kernel.id)
        request.is_wanted = None
        try:
            await Dispatcher.other(self._process.handlers, request)
        except Stop as stop:
            return stop
        return None

    def _retry_later(self, tag: str, alarm: Alarm, error: BaseException) -> bool:
        """Schedule the next attempt of a failed alarm, or give up on it. Return whether the actor may continue."""
        options, attempts = self._options, alarm.failures + 1
        following: Alarm | None = alarm.retried(wall_time(), options.alarm_backoff)
        outcome = "it will be tried again"
        limit = options.alarm_attempts
        is_over = limit is not None and attempts - bool(alarm.losses) >= limit  # its first loss proves nothing
        if is_over:
            following, outcome = next_occurrence(alarm), "it will not be tried again"
        self._report(tag, attempts, reason_text(error), is_over=is_over)
        # Another handler's change may have hidden the alarm's.
        is_mixed = self._saver.changes.unsaved(any_size=False) is Unsaved.MIXED
        is_unchanged = self._state.replace_alarm(tag, alarm, following)
        continues = is_unchanged and not is_mixed and not self._process.handlers.crashes_on(error)
        attempt = f"{attempts} of {limit}" if limit else attempts
        self._process.handlers.context_of(error).run(
            logger.log,
            logging.ERROR if continues else logging.WARNING,  # a crash follows, and one error is enough for a tracker
            "the alarm %.80r of %s failed (attempt %s), and %s: %s",
            *(tag, self._state.shown, attempt, outcome, one_line(reason_text(error))),
            exc_info=printable(error) if continues else None,
            extra=self._process.log_fields | {"alarm": tag, "attempt": attempts},
        )
        return continues

    def _count_loss(self, tag: str, alarm: Alarm) -> None:
        """Schedule the next attempt of an alarm whose run never reported back, or give up on it."""
        limit, backoff, losses = self._options.alarm_attempts, self._options.alarm_backoff, alarm.losses + 1
        start = wall_time() + backoff * rng("retry").random()  # spread out, because they run one at a time
        retry = self._state.alarms[tag] = alarm._replace(losses=losses).retried(start, backoff)

        # Even without a limit, an alarm must not kill processes forever. One that repeats keeps its losses and delay.
        if is_over := losses > 1 and (retry.failures >= limit if limit else losses >= REPORT_AFTER):
            del self._state.alarms[tag]
            if (following := alarm.after(retry.at)) is not None:
                self._state.alarms[tag] = following._replace(losses=losses)
        self._saver.save_now()

        cause = "its process ended while it ran, as when a handler uses too much memory"
        self._report(tag, retry.failures, cause, is_over=is_over)
        logger.log(
            logging.ERROR if losses > 1 else logging.WARNING,
            "the alarm %.80r of %s failed (attempt %s), and it will %s tried again: %s",
            *(tag, self._state.shown, retry.failures, "not be" if is_over else "be", cause),
            extra=self._process.log_fields | {"alarm": tag, "attempt": retry.failures},
        )

    def _report(self, tag: str, attempts: int, cause: str, *, is_over: bool) -> None:
        """Report a dead letter if an alarm is given up, or has now failed `REPORT_AFTER` times and has no limit."""
        if is_over or (self._options.alarm_attempts is None and attempts == REPORT_AFTER):
            reason = f"the alarm {tag!r:.80} has failed {attempts} times: {cause}{'' if is_over else STILL_TRIED}"
            method, kernel = self._process.actor.__alarms__.get(tag, "handle_info"), self._process.kernel
            kernel.dead(kernel.id, f"{self._state.shown}.{method}", reason, "maybe", "alarm_failed")

    async def enqueue_jobs(self) -> None:
        """Enqueue the due jobs once their alarms are saved, and start saving the removal of those alarms."""
        due = {tag: alarm for tag, alarm in self._state.alarms.items() if alarm.job and alarm.at <= wall_time()}
        if due and await self._state.flush():
            await asyncio.gather(*(self._enqueue(tag, due[tag]) for tag in due if tag in self._state.saved.alarms))
            self._saver.save_now()

    async def _enqueue(self, tag: str, alarm: Alarm) -> None:
        job_id = tag.removeprefix(JOB_TAG)
        try:
            await self._job_writes.start(tag, alarm)
        except Conflict as error:
            kernel = self._process.kernel
            kernel.dead(kernel.id, f"{self._state.shown}.enqueue_after_save", str(error), "no", "alarm_failed")
        except ClusterError as error:
            logger.warning("%s will try again to enqueue job %s: %s", self._state.shown, job_id, error)
            self._state.alarms[tag] = alarm.retried(wall_time(), self._options.alarm_backoff)
            return
        finally:
            self._job_writes.by_tag.pop(tag, None)
        self._state.alarms.pop(tag, None)
