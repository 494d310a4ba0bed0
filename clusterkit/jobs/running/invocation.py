"""Calls a job's function inside the hooks, and turns its end into a transition.

This runs where the function runs: on the worker's event loop, in a thread, or in a child process.

The hooks also surround the unpacking of the arguments and the packing of the result, so they see those failures too.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, NamedTuple, Protocol

from clusterkit import hooks
from clusterkit.base.foreign_errors import cause_of, name_of, text_of, trace_of
from clusterkit.base.introspection.frames import without_modules
from clusterkit.base.trackers import set_tag
from clusterkit.core.kernel.turns import RUNS_SINCE
from clusterkit.errors import ClusterError, MessageTooLarge
from clusterkit.jobs.declaring.control import RetryJob, allowed_retries, judge
from clusterkit.jobs.declaring.definition import JobType
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.records import WAITING, JobRecord
from clusterkit.jobs.running.context import CURRENT, RunningJob, dropped_call, hint_for, storable
from clusterkit.jobs.running.django import like_a_request
from clusterkit.jobs.running.soft_limit import SoftLimit
from clusterkit.jobs.running.steps import Steps, Suspended
from clusterkit.jobs.running.stray_threads import ThreadWatch
from clusterkit.runtime import in_thread

_MAX_ERROR, _MAX_TRACEBACK = 500, 6_000  # characters; with up to four bytes each they fit into `table.RESERVED`
_WRAPPERS = __name__, Steps.__module__, "clusterkit.contrib.celery.task", "clusterkit.contrib.celery.calls"

Decision = Callable[..., JobRecord]
"""A transition that still needs the job's record and ``now``. It can be pickled."""


class Outcome(NamedTuple):
    """How a function has ended. ``error`` is for the log."""

    decide: Decision
    error: BaseException | None = None
    undecided_hooks: tuple[str, ...] = ()
    breaks_wait: bool = False
    """Whether this outcome counts although the job has begun to wait, because a hook has failed."""


class Observer(Protocol):
    """Is called inside the hooks of an attempt, in the thread and the context of its function."""

    def entered(self) -> None:
        """Note that the hooks have been entered."""

    def calling(self) -> bool:
        """Record that the job's function is about to be called, and return whether the call may still go ahead.

        This is called only for a job with a rate limit.
        """

    def failed(self, outcome: Outcome) -> None:
        """Note that the function has ended with an exception."""


class Invocation(NamedTuple):
    """One call of a job's function. Run it in a `contextvars.Context` of its own. Its methods do not raise."""

    kind: JobType
    record: JobRecord
    job: RunningJob
    max_payload: int
    chance: float
    """From 0 to 1, for the jitter of a retry."""
    observer: Observer

    def run(self, wait: Callable[[Awaitable[Any]], Any]) -> Outcome:
        """Call a plain function in this thread. If it returns an awaitable, ``wait`` runs that on an event loop."""
        outcome, waiting = None, hooks.Wait(self._is_waiting)
        try:
            with ThreadWatch(), like_a_request(keeps=self.kind.options.keep_connections), self._hooks(waiting):
                outcome = call if isinstance(call := self._bind(), Outcome) else self._call(call, wait)
                return self._leave_hooks(outcome)
        except BaseException as error:  # noqa: BLE001 - even SystemExit fails only this job
            return self._left_hooks(outcome, error, waiting)

    async def arun(self) -> Outcome:
        """Await an ``async`` function. A simulation, which has no threads, also calls plain ones here."""
        outcome, waiting = None, hooks.Wait(self._is_waiting)
        try:
            with ThreadWatch(), like_a_request(), self._hooks(waiting):
                outcome = call if isinstance(call := self._bind(), Outcome) else await self._acall(call)
                return self._leave_hooks(outcome)
        except BaseException as error:  # noqa: BLE001 - as above
            return self._left_hooks(outcome, error, waiting)

    def _is_waiting(self) -> bool:
        return self.job.is_suspended

    def _call(self, call: Callable[[], Any], wait: Callable[[Awaitable[Any]], Any]) -> Outcome:
        limit = soft_limit_of(self.job, self.kind.soft_timeout) if self.kind.soft_timeout else None
        try:
            result = self._call_plain(call if limit is None else partial(limit.call, call))
            if inspect.isawaitable(result):
                result = wait(self._await_as_request(result if limit is None else limit.wait(result)))
        except BaseException as error:  # noqa: BLE001 - as above
            return self._raised(error)
        return self._returned(result)

    async def _acall(self, call: Callable[[], Any]) -> Outcome:
        try:
            result = call() if self.kind.is_async else await in_thread(partial(self._call_plain, call))
            if inspect.isawaitable(result):
                if self.kind.soft_timeout:
                    result = soft_limit_of(self.job, self.kind.soft_timeout).wait(result)
                result = await self._await(result)
        except BaseException as error:  # noqa: BLE001 - as above
            return self._raised(error)
        return self._returned(result)

    def _leave_hooks(self, outcome: Outcome) -> Outcome:
        """Return a successful ``outcome``. Report a failed outcome, and raise its exception for the hooks."""
        if outcome.error is None:
            return outcome
        self.observer.failed(outcome)
        raise outcome.error

    def _left_hooks(self, outcome: Outcome | None, error: BaseException, waiting: hooks.Wait) -> Outcome:
        """Return the attempt's outcome after ``error`` has propagated out of the hooks.

        ``error`` is either the exception in ``outcome``, or an exception that a hook has raised.
        """
        if outcome is None or error is not outcome.error:
            outcome = self._raised(error)
        _drop_own_frames(error)
        return outcome._replace(undecided_hooks=waiting.undecided, breaks_wait=waiting.has_failed)

    def _bind(self) -> Callable[[], Any] | Outcome:
        """Return the function with its arguments, or the refusal of arguments that do not fit."""
        assert self.kind.function is not None
        self.observer.entered()
        try:
            args, kwargs = self.kind.unpack_arguments(self.record.args, self.record.kwargs, self.record.orders)
        except BaseException as error:  # noqa: BLE001 - the classes of arguments may raise anything
            return Outcome(partial(transitions.refuse, fingerprint=self.kind.fingerprint, error=_summary(error)), error)
        if self.kind.options.key_limit and not (self.record.key or self.record.has_no_key):  # its key is unknown
            refusal = partial(transitions.refuse, fingerprint=self.kind.fingerprint, error=self.record.error)
            return Outcome(refusal, ClusterError(self.record.error))
        self.job._room = self.max_payload - len(self.record.args) - len(self.record.kwargs)  # noqa: SLF001 - hidden
        if self.kind.options.rate[0] and not self.observer.calling():
            raise asyncio.CancelledError  # the attempt is over, and has given back its place in the limit
        return partial(self.kind.function, *args, **kwargs)

    def _call_plain(self, call: Callable[[], Any]) -> Any:
        result = self.job._guard_plain(call)  # noqa: SLF001 - hidden from programs
        if (misuse := dropped_call(self.job)) is not None:
            raise misuse
        return result

    async def _await_as_request(self, work: Awaitable[Any]) -> Any:
        with like_a_request():
            return await self._await(work)

    async def _await(self, work: Awaitable[Any]) -> Any:
        """Await the function, and then whatever it has left to the background."""
        try:
            result = await self.job._guard(work)  # noqa: SLF001 - hidden from programs
        except Exception, Suspended:
            if self.job._background is not None:  # noqa: SLF001
                await self.job._background.finish(raises=False)  # noqa: SLF001
            raise
        if self.job._background is not None:  # noqa: SLF001
            await self.job._background.finish(raises=True)  # noqa: SLF001
        return result

    def _hooks(self, waiting: hooks.Wait) -> AbstractContextManager[None]:
        self.enter()
        return hooks.running(self.work(), wait=waiting)

    def enter(self) -> None:
        """Make this attempt the current job in the current `contextvars` context."""
        CURRENT.set(self.job)
        RUNS_SINCE.set(self.record.first_started)
        if self.record.headers:
            self.job.headers = dict(self.record.headers)
        if self.job.task:
            set_tag("clusterkit.job.task", self.job.task)

    def work(self) -> hooks.Work:
        """Describe the attempt for hooks."""
        job = self.job
        return hooks.Work(
            "job", job.name, id=job.id, attempt=job.attempt, headers=dict(self.record.headers), task=job.task
        )

    def _raised(self, error: BaseException) -> Outcome:
        verdict = judge(error, self.kind.options.retry_on)
        summary = _summary(verdict.error)
        if not self.kind.is_async and (hint := hint_for(self.job, verdict.error)):
            summary += f" ({hint})"
        details: dict[str, Any] = {"error": summary, "traceback": _traceback(error)}
        if verdict.delay is not None or not verdict.is_counted:
            details |= {"delay": verdict.delay, "is_counted": verdict.is_counted, "chance": self.chance}
            return Outcome(partial(_retry_later, **details, retries=allowed_retries(verdict.error)), error)
        if verdict.is_retried:
            return Outcome(partial(transitions.fail, **details, chance=self.chance), error)
        return Outcome(partial(transitions.give_up, **details), error)

    def _returned(self, result: Any) -> Outcome:
        """Pack the function's ``result``, and return the outcome of the attempt.

        If the result cannot be stored, the job is not retried, since that would only repeat the side effects.
        """
        try:
            packed = self.kind.pack_result(result, self.max_payload)
        except BaseException as cause:  # noqa: BLE001 - the class of a result may raise anything
            error = cause
            problem = f"{_summary(error)} (the function returned, but its result cannot be stored)"
        else:
            if len(packed) <= self.max_payload:
                return Outcome(partial(transitions.succeed, result=packed, orders=self.kind.orders))
            error = MessageTooLarge(f"the result has {len(packed):,} bytes; the maximum is {self.max_payload:,}")
            problem = _summary(error)
        return Outcome(partial(transitions.give_up, error=problem, traceback=""), error)


def soft_limit_of(job: RunningJob, seconds: float) -> SoftLimit:
    """Return the soft time limit of an attempt."""
    return SoftLimit(seconds, partial(setattr, job, "_is_late", True))


def failure(error: BaseException, chance: float) -> Outcome:
    """Return the outcome of an attempt that has failed outside its function. ``retry_on`` does not apply to it."""
    return Outcome(partial(transitions.fail, error=_summary(error), traceback="", chance=chance), error)


def _retry_later(
    record: JobRecord,
    *,
    error: str,
    traceback: str,
    now: float,
    delay: float | None,
    is_counted: bool,
    chance: float,
    retries: int | None = None,
) -> JobRecord:
    delay = transitions.retry_delay(record, chance) if delay is None else delay
    if is_counted:
        record = record if retries is None else record._replace(retries=retries)  # until the next claim
        record = transitions.fail(record, error, traceback, now, 0.0)
    else:  # this can repeat without limit, so the job must not stay ahead of the others
        record = transitions.release(record)._replace(error=error, traceback=traceback, kept_place=0.0)
    return record._replace(due=now + delay) if record.state == WAITING else record


def _summary(error: BaseException) -> str:
    """Describe an exception in a line. The cause of a `RetryJob` is included, since that is the real failure."""
    text = f"{name_of(error)}: {text_of(error)}".removesuffix(": ")
    cause = cause_of(error) if issubclass(type(error), RetryJob) else None
    if cause is not None and not (text_of(cause) and text_of(cause) in text):
        text += f" (after {name_of(cause)}: {text_of(cause)}".removesuffix(": ") + ")"
    return storable(text, _MAX_ERROR)


def _traceback(error: BaseException) -> str:
    _drop_own_frames(error)
    return storable(trace_of(error), _MAX_TRACEBACK)


def _drop_own_frames(error: BaseException) -> None:
    """Let a traceback begin at the job's own function."""
    with suppress(Exception):
        BaseException.with_traceback(error, without_modules(error.__traceback__, *_WRAPPERS))
