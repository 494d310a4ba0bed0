"""One run of a job's function: it replays the stored steps, performs and stores the new ones, and suspends the job.

However often a job waits, it must do what one straight run would do, in which the function is never left. So whatever
the function has learned from a call is stored before anything follows from it:

- The result or the exception of a step is stored before the function gets it.
- The end of a wait and the cancellation of a step are stored before the next new step or wait begins, and before the
  job is suspended. If the worker dies earlier, nothing has depended on them.

A run *diverges* if a call does not fit its stored step, as with other arguments. The run is then over, and the job
fails, whatever its function catches.

Each call is written once, as a coroutine. In a thread without an event loop that coroutine blocks wherever it would
await, so it never yields: that is the blocking form.

A job waits by ending its attempt. An ``async`` function is cancelled for that, because only a cancellation unwinds
``gather`` and ``TaskGroup``. Steps that are running in other branches finish first.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

from clusterkit.base.foreign_errors import name_of
from clusterkit.base.introspection.loops import running_loop
from clusterkit.base.system.logs import warn_once
from clusterkit.core.kernel.turns import RUNS_SINCE
from clusterkit.core.values.payload_checks import SCALARS
from clusterkit.jobs.declaring.control import FailJob, SoftTimeout
from clusterkit.jobs.model.history import Blame, End, Overview, Step, earliest_after
from clusterkit.jobs.model.step_order import QUIET, StepOrder
from clusterkit.jobs.running.blame import Failures
from clusterkit.jobs.running.branches import Branches
from clusterkit.jobs.running.same_call import Description, Work
from clusterkit.jobs.running.step_arguments import arguments_of, check_same, digests_of, repeat_changes
from clusterkit.jobs.running.step_failures import Packer, summary_of, unpack_failure
from clusterkit.jobs.running.step_results import Results, failing_job
from clusterkit.jobs.running.waits import Children, Sleep
from clusterkit.runtime import Tasks, wall_time

logger = logging.getLogger("clusterkit.jobs")

R = TypeVar("R")

_MARGIN, _SLACK = 1.25, 1.0  # a step that was cancelled once may be cancelled this much later: a factor, and seconds
_MOMENT = 5 * QUIET
_TICK, _LONGEST_TICK = 0.005, 0.5  # seconds between two looks whether steps are still running


class Suspended(BaseException):
    """Leaves the function of a job that has begun to wait. The job waits even if the function catches it."""


class Diverged(BaseException):
    """Leaves the function of a job that does not fit its stored steps. The job fails even if it is caught."""


class StepLink(Protocol):
    """How a job's function reaches its worker."""

    async def ask(self, operation: str, *args: Any) -> Any:
        """Run an operation of the attempt's `clusterkit.jobs.working.step_store.StepStore`."""

    def wait(self, work: Awaitable[Any], /) -> Any:
        """Await something from a thread that has no event loop."""

    async def in_thread(self, function: Callable[[], Any], /) -> Any:
        """Call a plain function in a thread."""


class Owner(Protocol):
    """The job whose function runs."""

    name: str
    is_cancelled: bool
    _task: asyncio.Task[Any] | None  # of an `async` function, while it runs
    _has_ended: bool


@dataclass(slots=True)
class StepCall:
    """One call of ``step``, ``sleep``, ``call``, ``map`` or ``wait``."""

    key: str
    step: Step
    is_nested: bool
    takes_turns: bool
    pause: float
    work: Work
    begun: Description | None = None
    arguments: Sequence[Any] = ()

    def note_changes(self) -> None:
        """Note in `step` whether the arguments have changed since the call was made."""
        may_change = not SCALARS.issuperset(map(type, self.arguments))
        if may_change and (digests := digests_of(self.arguments)) != self.step.arguments:
            self.step = self.step._replace(changed=digests)


class Run:
    """The calls of one attempt. Any thread may make them."""

    def __init__(self, owner: Owner, link: StepLink, began: float) -> None:
        self.is_suspended = False
        self._divergence: FailJob | None = None
        self._owner, self._link = owner, link
        self._began = self._returned_at = began
        self._branches = Branches(self._suspend)
        self._overview: Overview | None = None
        self._opening: asyncio.Event | None = None  # while a call that takes turns reads the overview
        self._unsaved: dict[str, Step] = {}
        self._unordered: dict[str, Step] = {}  # unfinished waits that were stored before the function had branches
        self._failures = Failures()
        self._incomplete: set[tuple[str, str]] = set()  # the classes of stored exceptions, and what they have lost
        self._suspended_at: list[Step] = []
        self._cancelled_task: asyncio.Task[Any] | None = None
        self._tasks = Tasks("steps", logged=False)

    async def ask(self, operation: str, *args: Any) -> Any:
        """Run an operation through `StepLink.ask`. In a thread without an event loop, this blocks."""
        work = self._link.ask(operation, *args)
        return await work if running_loop() else self._link.wait(work)

    def _spawn(self, work: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Run ``work`` in a task that survives the cancellation of its branch, but ends with the job's function."""
        task = self._tasks.spawn(work, "write", copy_context())
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # its branch may be gone
        return task

    @property
    def _is_over(self) -> bool:
        has_ended = self._owner.is_cancelled or self._owner._has_ended  # noqa: SLF001 - see `Owner`
        return has_ended or self.is_suspended or self._divergence is not None

    @property
    def _is_reacting(self) -> bool:
        """Whether a call has just returned, so that the job's function is reacting to the call, not to a timer."""
        return wall_time() - self._returned_at <= _MOMENT

    # -- all calls

    def begin(self, key: str, step: Step, work: Work, *, is_nested: bool) -> StepCall:
        """Record a call at the moment when the job's function makes it, and return its `StepCall`.

        This cannot wait until the call is awaited, because the task that awaits the call may start later.
        """
        pause = 0.0 if self._is_reacting else wall_time() - self._began
        begun, arguments = self._failures.begin(key, work), arguments_of(work)
        step = step._replace(arguments=digests_of(arguments))
        return StepCall(key, step, is_nested, not is_nested and self._branches.open(), pause, work, begun, arguments)

    async def take(self, call: StepCall, perform: Callable[[StepCall], Awaitable[R]]) -> R:
        """Return the result of ``perform(call)``, and then remove ``call`` from the calls that are under way.

        If the run is over, raise `asyncio.CancelledError` instead of performing the call.
        """
        is_open = call.takes_turns
        call.takes_turns = is_open and running_loop() is self._branches.loop
        try:
            if self._is_over:
                raise asyncio.CancelledError
            return await perform(call)
        finally:
            if call.takes_turns:
                self._branches.order.leave(call.key)
                call.takes_turns = False  # its children may still be starting
            if is_open:
                self._returned_at = wall_time()
                self._branches.calls.__exit__()

    async def _open(self, call: StepCall) -> None:
        """Ask the worker for the `Overview` of the stored steps, which a run needs before its first call.

        Other branches wait for the branch that reads. They then continue together, so that their writes share a commit.
        """
        with self._branches.looking:
            while call.takes_turns and self._opening is not None:
                await self._opening.wait()
            if self._overview is not None:
                return
            if opening := asyncio.Event() if call.takes_turns else None:
                self._opening = opening
            try:
                overview = await self.ask("open", bool(opening) and self._branches.is_ordered and not call.step.is_wait)
            finally:
                if opening is not None:
                    self._opening = None
                    opening.set()
        if self._overview is None:
            self._overview = overview
            self._branches.order = StepOrder(overview.positions, overview.latest, wall_time())

    async def _find(self, call: StepCall) -> tuple[Step | None, bool]:
        """Return the stored step of a call, and whether the worker is stopping."""
        branches = self._branches
        if self._overview is None:
            await self._open(call)
        if call.takes_turns:
            branches.order.begin(call.key)
        stored, is_stopping = await self.ask("find", call.key)
        if stored is not None:
            self._require(check_same, stored, call.step)
        if stored is not None and (stored.position or stored.is_ordered):
            branches.is_ordered = True
        return stored, is_stopping

    def _require(self, replay: Callable[..., R], *args: Any) -> R:
        """Return ``replay(*args)``, which uses a stored step. If that raises `FailJob`, the run diverges."""
        try:
            return replay(*args)
        except FailJob as error:
            self._divergence = self._divergence or error
            raise Diverged(str(error)) from None

    async def _turn(self, call: StepCall) -> None:
        """Wait until a call that has ended may return.

        That takes long if another branch awaits something besides its calls. A timeout around this call may then
        expire, although the call has ended in time. Such a cancellation is ignored, as if it had come too late.
        """
        for is_first in (True, False):  # anyio repeats a cancellation forever
            if not (call.takes_turns and self._branches.order.ready(call.key)):
                return
            began = wall_time()
            try:
                await self._branches.turn(call.key)
            except asyncio.CancelledError:
                if self._is_over or self._is_reacting or (is_first and wall_time() - began <= _MOMENT):
                    raise
            else:
                return

    async def _save(self) -> None:
        """Store the ends of waits, the cancellations and the repeated calls that have not been stored yet.

        Once the function has concurrent branches, this also marks its earlier unfinished waits as ordered.
        """
        while self._branches.is_ordered and self._unordered:
            key, step = self._unordered.popitem()
            self._unsaved.setdefault(key, step._replace(is_ordered=True))
        if steps := dict(self._unsaved):
            await self.ask("save", steps)
            for key, step in steps.items():
                if self._unsaved.get(key) is step:
                    self._unsaved.pop(key, None)
        if repeated := [*self._failures.repeated]:
            await self.ask("note_repeated", repeated)
            self._failures.repeated.difference_update(repeated)

    def _with_failure(self, step: Step, error: BaseException) -> Step:
        packer = Packer(self.max_payload())
        step = step._replace(error=summary_of(error), exception=packer.pack(error))
        if packer.lost:
            self._incomplete.add((name_of(error), ", ".join(packer.lost)))
        return step

    def _failure(self, call: StepCall, error: Exception) -> Exception:
        self._failures.add(call.key, call.work, call.begun, error)
        return error

    # -- steps

    async def step(self, call: StepCall, results: Results, invoke: Callable[[], Awaitable[Any]]) -> Any:
        """Return the stored result of a step, or else invoke its function."""
        is_new, task = True, asyncio.current_task() if running_loop() else None
        earlier = 0 if task is None else task.cancelling()  # requests that the function has dealt with
        try:
            with self._branches.running:
                stored, is_stopping = await self._find(call)
            is_new = stored is None
            # If an earlier run has cancelled this step, this run will probably cancel it too.
            if stored is not None and stored.cancelled_after:
                await self._await_cancellation(call, stored)
                is_new = not (stored.result or stored.error)

            if stored is None or is_new:
                if is_stopping and not call.is_nested:
                    await self._leave(call, None)
                stored = await self._perform(call, results, invoke)
                self._require(check_same, stored, call.step)  # another attempt may have been first
            await self._turn(call)
        except asyncio.CancelledError as error:
            # Only a cancellation by the function itself, such as a timeout, is part of the job's history.
            if task is not None and task.cancelling() > earlier and not self._is_over:
                self._failures.add(call.key, call.work, call.begun, error)
                if is_new:
                    self._note_cancellation(call)
                elif stored is not None:
                    self._require(
                        repeat_changes, stored, call.arguments, partial(results.unpack, stored.result, stored)
                    )
            raise

        unpack = partial(results.unpack, stored.result, stored)
        if stored.changed != call.step.changed:  # this run has skipped a step that changes its arguments
            self._require(repeat_changes, stored, call.arguments, unpack)
        if stored.error:
            raise self._failure(call, unpack_failure(stored.exception))
        return self._require(unpack)

    def _note_cancellation(self, call: StepCall) -> None:
        is_ordered = call.takes_turns and self._branches.is_ordered
        self._unsaved[call.key] = call.step._replace(
            cancelled_after=max(wall_time() - self._began, QUIET),
            position=self._branches.order.place_cancelled(call.key) if is_ordered else 0.0,
            pause=call.pause,
        )
        self._spawn(self._save())  # the branch itself must not be delayed

    async def _await_cancellation(self, call: StepCall, stored: Step) -> None:
        """Give the function time to cancel a step again, by a timeout or because another branch wins."""
        try:
            with self._branches.held:
                if running_loop():
                    await asyncio.sleep(stored.cancelled_after * _MARGIN + _SLACK)
        except asyncio.CancelledError:
            await self._turn(call)
            raise
        if call.takes_turns:
            self._branches.order.leave(call.key)

    async def _perform(self, call: StepCall, results: Results, invoke: Callable[[], Awaitable[Any]]) -> Step:
        """Invoke the function of a new step, and store its result or its exception."""
        problem = f"the result of step {call.step.name!r} cannot be stored"
        with self._branches.running:
            # What the function has learned so far must be stored before the step has any effect.
            await self._save()
            if self._is_over and not call.is_nested:
                raise asyncio.CancelledError

            try:
                try:
                    result = await invoke()
                finally:
                    call.note_changes()
                with failing_job(problem):
                    return await self._store(call, results.pack(result, call.step, self.max_payload()))
            except Exception as error:
                if self._is_over and (self._owner.is_cancelled or not self.is_suspended):  # nobody can handle it
                    raise

                # Store the exception before the function gets it. This run raises the original; a replay raises a copy.
                failed = self._with_failure(call.step._replace(annotation="", result=b""), error)
                if (stored := await self._store(call, failed)).exception != failed.exception:
                    if isinstance(error, SoftTimeout):  # it came while the result was stored, and must not get lost
                        raise
                    return stored  # another attempt was first
                await self._turn(call)
                self._failure(call, error)
                raise

    async def _store(self, call: StepCall, step: Step) -> Step:
        wall = wall_time()
        if call.takes_turns and self._branches.is_ordered:
            step = step._replace(position=self._branches.order.place(call.key, wall), pause=call.pause)
        call.step = step._replace(at=wall)  # so that a cancellation keeps the result
        stored: Step = await self.ask("store", call.key, call.step, self._owner.is_cancelled)
        return stored

    # -- waits

    async def wait(self, call: StepCall, awaited: Sleep) -> Any:
        """Return the result of a wait if it has ended, or else suspend the job."""
        try:
            stored, end = await self._start(call, awaited)
            if stored.error or (stored.ended and end is not None):
                await self._turn(call)
            else:
                end = await self._until_ended(call, awaited, stored, end)
        except asyncio.CancelledError:
            if awaited.give_up() and call.takes_turns:
                self._branches.poll()
            raise
        assert self._overview is not None
        if end is not None and (since := RUNS_SINCE.get()):
            RUNS_SINCE.set(earliest_after(stored, end.at, since, is_retried=self._overview.is_retried))
        if end is None or end.error:
            raise self._failure(call, end.error if end and end.error else unpack_failure(stored.exception))
        return self._require(awaited.result, stored, end)

    def max_payload(self) -> int:
        """Return how many bytes one stored value may have. That is known once a step or a wait has begun."""
        assert self._overview is not None
        return self._overview.max_payload

    def lock_for(self, call: StepCall) -> asyncio.Lock | None:
        """Return the lock that keeps concurrent waits for values of one name in their order."""
        return self._branches.locks.setdefault(call.step.channel, asyncio.Lock()) if call.takes_turns else None

    async def _start(self, call: StepCall, awaited: Sleep) -> tuple[Step, End | None]:
        """Store a wait if it is new, and return its step and its `End`, which is None if no end was found.

        Child jobs are started even if their branch is cancelled meanwhile. Otherwise a later run might start them.
        """

        async def start() -> tuple[Step, End | None]:
            with self._branches.looking:
                if (stored := (await self._find(call))[0]) is None:
                    await self._save()
                    stored = await awaited.start(call.key, call.step._replace(is_ordered=self._branches.is_ordered))
                assert self._overview is not None
                return stored, None if stored.error else await awaited.look(call.key, stored, self._overview)

        if not (call.takes_turns and isinstance(awaited, Children)):
            return await start()
        return await asyncio.shield(self._spawn(start()))

    async def _until_ended(self, call: StepCall, awaited: Sleep, step: Step, end: End | None) -> End:
        branches = self._branches
        assert self._overview is not None
        if call.takes_turns:
            branches.order.leave(call.key)
            if not step.is_ordered:
                self._unordered[call.key] = step
        while end is None:
            await self._leave(call, awaited.described(step, None))
            with branches.looking:
                end = await awaited.look(call.key, step, self._overview)
        if call.takes_turns and branches.is_ordered:
            branches.order.ended(call.key, end.at)
            step = step._replace(position=await branches.turn(call.key), pause=call.pause, is_ordered=True)
        self._unordered.pop(call.key, None)
        if step.needs_history or end.error or self._failures:
            step = awaited.described(step, end)._replace(ended=wall_time())
            self._unsaved[call.key] = self._with_failure(step, end.error) if end.error else step
        return end

    # -- ending the run

    async def _leave(self, call: StepCall, wait: Step | None) -> None:
        """Keep a call from continuing, so that the job can be suspended.

        ``wait`` is the call's unfinished wait. It is None for a step that must not start because the worker is
        stopping.

        A call that takes no turns suspends the job now, and raises `Suspended`. A call that takes turns waits while
        other branches continue, and returns if it should look again whether its wait has ended.
        """
        if not call.takes_turns:
            if wait is None:
                self._branches.is_leaving = True
            self._suspend([] if wait is None else [wait])
            raise Suspended
        await (self._branches.hold_back(call.key) if wait is None else self._branches.park(call.key, wait))

    def _suspend(self, others: list[Step] | None = None) -> None:
        """Mark the job as suspended, and interrupt the calls that are waiting, so that the job's function ends.

        A call that does not take turns with other calls passes its own waits as ``others``, and raises `Suspended`
        itself.
        """
        if self.is_suspended:
            return
        self.is_suspended, task = True, self._owner._task  # noqa: SLF001 - see `Owner`
        self._suspended_at = [*self._branches.waits.copy().values(), *(others or ())]
        if others is None and task is not None and task.get_loop() is self._branches.loop:
            self._cancelled_task = task
            task.cancel()
        self._branches.close(Suspended if self._cancelled_task is None else asyncio.CancelledError)

    async def finish(self, error: BaseException | None) -> None:
        """End the run when the job's function has ended, and store what a later run needs.

        Raises `Suspended` if the job waits, and `FailJob` if the run has diverged.
        """
        # End the calls that still wait, and undo the cancellation with which `_suspend` has left the function.
        self._branches.close(asyncio.CancelledError)
        if self._cancelled_task is not None:
            self._cancelled_task.uncancel()

        # After a wait or a failure the function may run again, and must then find all that this run has learned.
        if self._divergence is not None:
            error, self.is_suspended = self._divergence, False
        try:
            if self._owner.is_cancelled or not (self.is_suspended or isinstance(error, Exception | None)):
                return
            if (self.is_suspended or error is not None) and running_loop():
                await self._let_steps_finish()
            if self.is_suspended or error is not None or any(s.slot or s.has_failed for s in self._unsaved.values()):
                await self._save()
        finally:
            for task in list(self._tasks):
                with suppress(RuntimeError):  # its loop is closed
                    task.get_loop().call_soon_threadsafe(task.cancel)

        if self._divergence is not None:
            await self.ask("blame", Blame(has_diverged=True))
            raise self._divergence

        # `_blame` may itself suspend the job, to run a step again.
        if error is not None and self._failures and not self.is_suspended:
            await self._blame(error)
        if self.is_suspended:
            await self.ask("suspend", self._suspended_at, self._branches.is_leaving)
            for kind, lost in self._incomplete:
                _warn_of_incomplete(self._owner.name, kind, lost)
            raise Suspended from None

    async def _blame(self, error: BaseException) -> None:
        """Tell the worker which failures to forget.

        The function may have failed only because a stored exception lacks a part that the original had. Then the job
        runs again without using an attempt, and repeats the step to get the original exception.
        """
        await self.ask("blame", self._failures.blame(error))
        incomplete = self._failures.incomplete(error)
        if incomplete and await self.ask("forget_incomplete", incomplete):
            self.is_suspended = self._branches.is_leaving = True

    async def _let_steps_finish(self) -> None:
        """Wait for the steps of other branches, which ``gather`` leaves running. The next run would repeat them."""
        tick = _TICK
        while self._branches.running:
            await asyncio.sleep(tick)
            tick = min(tick * 1.2, _LONGEST_TICK)


def _warn_of_incomplete(job: str, kind: str, lost: str) -> None:
    warn_once(
        logger,
        "job %s waits after a step has raised %s, and later runs get that exception without most of its %s. If the job"
        " reads them, catch the exception inside the step, and return or raise what the job needs",
        *(job, kind, lost),
    )
