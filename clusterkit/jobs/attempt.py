"""One attempt of a job on a worker: claim the record, run the function, record the outcome.

Rules:

- The function starts only after the claim is stored, and the outcome is written only over this attempt's own record.
- A write whose outcome is unknown is repeated until it is known, so a living worker never abandons a claim.
- An attempt keeps its slots until the function has really ended. A thread cannot be cancelled, so after a timeout its
  failure is recorded while it still occupies them.
"""

import asyncio
import inspect
import logging
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from clusterkit.core.foreign_errors import name_of, text_of, trace_of
from clusterkit.core.text import one_line, without_controls
from clusterkit.errors import ClusterError, Conflict, NoQuorum, StoreError
from clusterkit.jobs import transitions
from clusterkit.jobs.backlog import Offer
from clusterkit.jobs.constants import DURATIONS
from clusterkit.jobs.context import CURRENT, RunningJob, storable
from clusterkit.jobs.definition import JobType
from clusterkit.jobs.info import JobProgress
from clusterkit.jobs.lease import RETRY, ClusterLimit, Lease
from clusterkit.jobs.records import DONE, FAILED, JobRecord
from clusterkit.jobs.table import JobTable, stored_in
from clusterkit.runtime import Tasks, Threads, now, wall_time

logger = logging.getLogger("clusterkit.jobs")

# The reasons for which an attempt is interrupted:
TIMED_OUT: Final = "timed out"
SUPERSEDED: Final = "superseded"
STOPPED: Final = "stopped"
LAPSED: Final = "lapsed"

_MAX_ERROR, _MAX_TRACEBACK = 500, 6_000  # characters; with up to four bytes each they fit into `table.RESERVED`
_PROGRESS_INTERVAL = 0.1  # seconds
_PROGRESS_RATE = 200_000  # bytes a second: each report rewrites the arguments
_SLOT_DELAYS = (0.02, 0.1, 0.3, 0.5, 0.0)  # seconds after each try to take a slot that its holder is about to release
_LINGERING = 1.0  # seconds after which a function that ignores its cancellation is logged


class JobStats:
    """The attempts of one job name on this member."""

    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter(dict.fromkeys(("done", "retried", "failed", "interrupted"), 0))
        self.buckets = [0] * (len(DURATIONS) + 1)
        self.seconds = 0.0

    def add(self, outcome: str, seconds: float) -> None:
        """Count an attempt."""
        self.outcomes[outcome] += 1
        self.buckets[bisect_left(DURATIONS, seconds)] += 1
        self.seconds += seconds


class Workplace(NamedTuple):
    """The resources that the attempts of one member share."""

    node: Any
    table: JobTable
    lease: Lease
    tasks: Tasks
    threads: Threads
    chance: Callable[[], float]
    max_payload: int


Ending = Callable[[JobRecord], JobRecord]
"""The transition that records the outcome of an attempt."""


class Attempt:
    """Runs an offered job. ``token`` identifies the attempt in the job's record."""

    def __init__(self, place: Workplace, kind: JobType, offer: Offer, token: str, stats: JobStats) -> None:
        self.id = offer.id
        self.token = token
        self.is_limited = bool(kind.options.limit)
        self._place = place
        self._kind = kind
        self._stats = stats
        self._record, self._version, self._is_whole = offer.record, offer.version, offer.is_whole
        self._loop = asyncio.get_running_loop()
        self._context: RunningJob | None = None
        self._body: asyncio.Task[Ending] | None = None
        self._is_in_thread = self._needs_check = False
        self._interruption = ""
        self._progress: JobProgress | None = None
        self._news = asyncio.Event()

    @property
    def is_executing(self) -> bool:
        """Whether the function is running."""
        return self._is_in_thread or (self._body is not None and not self._body.done())

    def interrupt(self, reason: str) -> None:
        """End the attempt early, unless its function has returned."""
        if self._interruption or (self._body is not None and self._body.done()):
            return
        self._interruption = reason
        self._news.set()
        if self._context is not None:
            self._context.is_cancelled = True
        if self._body is not None and not self._is_in_thread:
            self._body.cancel()

    def check(self) -> None:
        """Read the record soon, and end the attempt if the job was cancelled or given to another worker."""
        self._needs_check = True
        self._news.set()

    async def run(self, on_recorded: Callable[[], None]) -> None:
        """Run the attempt until its slot is free. ``on_recorded`` is called when nothing is left to write about the job."""
        limit, lease = None, self._place.lease
        if self.is_limited:
            limit = ClusterLimit(
                self._place.table.store, self._kind.name, self._kind.options.limit, lease.turns[self._kind.name]
            )
        lapses = lease.lapses
        ending = None
        with suppress(NoQuorum, StoreError):  # before the claim: the job is offered again
            if (limit is None or await self._take_slot(limit)) and await self._claim():
                if limit is not None and not lease.is_unbroken(lapses):
                    self.interrupt(STOPPED)
                ending = await self._execute()
        is_lingering = self.is_executing
        if limit is not None and not is_lingering:  # first, so that the slot is free when the next job is offered
            await self._release_slot(limit)
        if ending is not None:
            await self._record_outcome(ending)
        on_recorded()
        if is_lingering:
            await self._wait_for_function()
            if limit is not None:
                await self._release_slot(limit)

    # -- slots

    async def _take_slot(self, limit: ClusterLimit) -> bool:
        for delay in _SLOT_DELAYS:
            if self._interruption or await limit.acquire(self.token):
                return not self._interruption
            await asyncio.sleep(delay)
        return False

    async def _release_slot(self, limit: ClusterLimit) -> None:
        while True:
            with suppress(NoQuorum, StoreError):
                return await limit.release(self.token)
            await asyncio.sleep(RETRY)

    # -- writes

    async def _claim(self) -> bool:
        if not self._is_whole:
            stored = await self._place.table.read(self.id)
            if stored is None or stored.version != self._version:
                return False
            self._record = stored.record
        return await self._write(transitions.claim(self._record, self.token, self._kind.options.policy, wall_time()))

    async def _write(self, record: JobRecord) -> bool:
        """Write the job's next record, and return False if the job is no longer this attempt's."""
        is_logged = False
        while True:
            try:
                self._version = await self._place.table.write(self.id, record, self._version)
            except Conflict as conflict:
                if (stored := stored_in(self.id, conflict.current)) is None:
                    return False
                self._version = stored.version
                if stored.record != record:  # otherwise an earlier try has succeeded
                    if transitions.is_held_by(stored.record, self.token):
                        continue
                    return False
            except (NoQuorum, StoreError) as error:
                if not is_logged and isinstance(error, StoreError):  # the lease reports a missing quorum
                    logger.warning("job %s cannot be written, and its worker keeps trying: %s", self.id, error)
                    is_logged = True
                await asyncio.sleep(RETRY)
                continue
            self._record = record
            return True

    async def _record_outcome(self, ending: Ending) -> None:
        record = ending(self._with_progress())
        if record.result and len(record.args) + len(record.kwargs) + len(record.result) > self._place.max_payload:
            record = record._replace(args=b"", kwargs=b"")  # a job that is done never needs them again
        seconds = max(0.0, wall_time() - record.started)
        if self._interruption == SUPERSEDED or not await self._write(record) or self._interruption == STOPPED:
            self._stats.add("interrupted", seconds)
        elif record.state == DONE:
            self._stats.add("done", seconds)
        else:
            is_final = record.state == FAILED
            self._stats.add("failed" if is_final else "retried", seconds)
            lines = record.traceback.splitlines() if is_final else ()
            logger.log(
                logging.ERROR if is_final else logging.WARNING,
                "job %s (%s) %s: %s%s",
                self.id,
                record.name,
                f"failed after {record.attempts} attempt(s)" if is_final else "will be retried",
                one_line(record.error),
                "".join(f"\n  {without_controls(line)}" for line in lines),
            )

    def _with_progress(self) -> JobRecord:
        if (progress := self._progress) is None:
            return self._record
        return self._record._replace(progress=progress.done, total=progress.total or 0.0, message=progress.message)

    # -- the function

    async def _execute(self) -> Ending:
        """Run the function until it ends or is interrupted. Meanwhile store its progress."""
        timeout, timer = self._kind.options.timeout, None
        if not self._interruption:
            self._context = RunningJob(self.id, self._kind.name, self._record.attempts, self._place.node, self._report)
            self._body = body = self._place.tasks.spawn(self._call(), self._kind.name)
            body.add_done_callback(lambda _: self._news.set())
            if timeout is not None:
                timer = self._loop.call_later(timeout, self.interrupt, TIMED_OUT)
            try:
                await self._attend(body)
            finally:
                if timer is not None:
                    timer.cancel()
            if not self._interruption:
                return body.result() if not body.cancelled() else transitions.release
        return self._ending_after(self._interruption)

    async def _attend(self, body: asyncio.Task[Ending]) -> None:
        while not (body.done() or self._interruption):
            await self._news.wait()
            self._news.clear()
            if body.done() or self._interruption:
                break
            with suppress(ClusterError):  # the next report or check tries again
                if (record := self._with_progress()) != self._record:
                    await self._store_progress(record, body)
                if self._needs_check:
                    self._needs_check = False
                    stored = await self._place.table.read(self.id)
                    if stored is None or not transitions.is_held_by(stored.record, self.token):
                        self.interrupt(SUPERSEDED)
        if not body.done() and not self._is_in_thread:
            await asyncio.wait([body], timeout=_LINGERING)  # so that its cleanup does not overlap with the next attempt

    async def _store_progress(self, record: JobRecord, body: asyncio.Task[Ending]) -> None:
        if not await self._write(record):
            self.interrupt(SUPERSEDED)
            return
        await asyncio.wait([body], timeout=_PROGRESS_INTERVAL + len(record.args + record.kwargs) / _PROGRESS_RATE)

    def _report(self, progress: JobProgress) -> None:
        """Take a report, possibly in a thread."""
        self._progress = progress
        if not self._news.is_set():
            self._loop.call_soon_threadsafe(self._news.set)

    def _ending_after(self, interruption: str) -> Ending:
        chance = self._place.chance()
        if interruption == TIMED_OUT:
            error = f"TimeoutError: the attempt took longer than {self._kind.options.timeout:g} s"
            return partial(transitions.fail, error=error, traceback="", now=wall_time(), chance=chance)
        if interruption == LAPSED:
            return partial(transitions.lose, now=wall_time(), chance=chance)
        return transitions.release

    async def _call(self) -> Ending:
        kind, chance = self._kind, self._place.chance
        CURRENT.set(self._context)
        try:
            args, kwargs = kind.unpack_arguments(self._record.args, self._record.kwargs)
        except Exception as error:  # noqa: BLE001 - the classes of arguments may raise anything
            text = _summary(error)
            return lambda record: transitions.refuse(record, kind.fingerprint, text, wall_time(), chance())
        try:
            result = await self._call_function(args, kwargs)
        except BaseException as error:  # noqa: BLE001 - even SystemExit fails only this job
            failure: dict[str, Any] = {"error": _summary(error), "traceback": _traceback(error), "now": wall_time()}
            if isinstance(error, kind.options.retry_on):
                return partial(transitions.fail, **failure, chance=chance())
            return partial(transitions.give_up, **failure)
        return self._ending_with(result)

    async def _call_function(self, args: Any, kwargs: dict[str, Any]) -> Any:
        function = self._kind.function
        assert function is not None
        if inspect.iscoroutinefunction(function):
            return await function(*args, **kwargs)
        self._is_in_thread = True
        result, error = await self._place.threads.run(partial(_catch, function, args, kwargs))
        self._is_in_thread = False
        if error is not None:
            raise error
        if inspect.iscoroutine(result) and self._interruption:
            return result.close()
        return await result if inspect.isawaitable(result) else result

    def _ending_with(self, result: Any) -> Ending:
        """Pack a result. One that cannot be stored is not retried, because that would only repeat the side effects."""
        try:
            packed = self._kind.pack_result(result)
        except Exception as error:  # noqa: BLE001 - the class of a result may raise anything
            problem = f"{_summary(error)} (the function returned, but its result cannot be stored)"
        else:
            if len(packed) <= self._place.max_payload:
                return partial(transitions.succeed, result=packed, now=wall_time())
            problem = (
                f"MessageTooLarge: the result has {len(packed):,} bytes; the maximum is {self._place.max_payload:,}"
            )
        return partial(transitions.give_up, error=problem, traceback="", now=wall_time())

    async def _wait_for_function(self) -> None:
        assert self._body is not None
        began = now()
        if (await asyncio.wait([self._body], timeout=_LINGERING))[1]:
            logger.warning(
                "job %s (%s) is over (%s), but its function keeps running and occupies a slot until it returns",
                self.id,
                self._kind.name,
                self._interruption,
            )
            await asyncio.wait([self._body])
            logger.info("the function of job %s has returned after %.0f more seconds", self.id, now() - began)


def _catch(function: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> tuple[Any, BaseException | None]:
    """Call a function in its thread. Its error is returned, to tell it from a cancellation of the waiting task."""
    try:
        return function(*args, **kwargs), None
    except BaseException as error:  # noqa: BLE001 - it is raised on the event loop
        return None, error


def _summary(error: BaseException) -> str:
    return storable(f"{name_of(error)}: {text_of(error)}".removesuffix(": "), _MAX_ERROR)


def _traceback(error: BaseException) -> str:
    """Format a traceback from the job's own function on."""
    with suppress(Exception):
        frames = error.__traceback__
        while frames is not None and frames.tb_frame.f_globals is globals():
            frames = frames.tb_next
        error.__traceback__ = frames
    return storable(trace_of(error), _MAX_TRACEBACK)
