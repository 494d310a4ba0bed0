"""How `Locks.once` runs its job: an async function on the event loop, a plain function in a thread.

A job is called only once, so the option ``thread`` decides beforehand where it runs.
"""

import asyncio
import contextvars
import inspect
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeAlias, cast

from clusterkit.base.foreign_errors import printable
from clusterkit.core.actors.parameters import signature_of
from clusterkit.errors import ArgumentError, LockLost, UsageError
from clusterkit.runtime import NoThread, Tasks, Threads
from clusterkit.runtime.frameworks import call_and_clean_up
from clusterkit.services.locks.lock import Lock

Job: TypeAlias = Callable[[], object] | Callable[[Lock], object]
"""An async or plain function without arguments, or one that takes the lock."""

_Outcome: TypeAlias = tuple[object, BaseException | None]
logger = logging.getLogger("clusterkit.locks")


def bind_job(job: Job, lock: Lock) -> Callable[[], object]:
    """Return a function without arguments that calls ``job``, passing ``lock`` if the job needs an argument.

    Raises `UsageError` if ``job`` is not callable, or needs other arguments.
    """
    if not callable(job):
        raise ArgumentError(
            f"{job!r} is not a function: pass the async or plain function itself, not the result of calling it"
        )
    if not _needs_argument(job):
        return partial(job)
    try:
        signature_of(job, follow_wrapped=False).bind(lock)
    except TypeError as error:
        raise UsageError(
            f"a job may take only the lock as an argument, but {job!r} needs more ({error}): use functools.partial"
        ) from error
    return partial(cast("Callable[[Lock], object]", job), lock)


def _needs_argument(job: Job) -> bool:
    try:
        signature_of(job).bind()
    except TypeError:
        return True
    except ValueError:  # a built-in function without a signature
        return False
    return False


def check_thread(job: Callable[[], object], thread: bool | None) -> None:
    """Raise `ArgumentError` unless the option ``thread`` is valid for a job."""
    if thread is not None and not isinstance(thread, bool):
        raise ArgumentError(f"thread is {thread!r}: it must be True, False or None")
    if thread and _is_async(job):
        raise ArgumentError("thread=True is for plain functions, and this job is async: it runs on the event loop")


async def run_job(job: Callable[[], object], lock: Lock, tasks: Tasks, thread: bool | None = None) -> None:
    """Run a job to completion while its lock is held."""
    if thread is False or _is_async(job):
        result = job()
    else:
        result = await _call_in_thread(job, lock, tasks)
    if inspect.isawaitable(result):
        await result
    elif inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise UsageError(
            f"job {lock.name!r} is a generator, so calling it runs nothing: pass a function without `yield`"
        )


def _is_async(function: Callable[..., object]) -> bool:
    """Return whether a job is an async function. A plain function that wraps one does not count: it may block."""
    while isinstance(function, partial):
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


async def _call_in_thread(job: Callable[[], object], lock: Lock, tasks: Tasks) -> object:
    """Call a job in a new thread, and return its result or raise its exception.

    A thread cannot be cancelled, so if the caller is cancelled, the lock is kept until the thread has finished.
    """
    work = partial(contextvars.copy_context().run, _outcome_of, job)
    running = tasks.spawn(_outcome_in_thread(work), "job")
    try:
        result, error = await asyncio.shield(running)
    except asyncio.CancelledError:
        if not running.cancelled():
            lock.keep_until(tasks.spawn(_finish_alone(running, lock), "cancelled job"))
        raise
    if error is not None:
        if type(error) in (RuntimeError, UsageError):  # what asyncio and a node raise outside their event loop
            error.add_note(
                f"job {lock.name!r} is a plain function, so it ran in a thread. If it needs the event loop, define it"
                " with `async def`, or pass thread=False"
            )
        raise error
    return result


async def _outcome_in_thread(work: Callable[[], _Outcome]) -> _Outcome:
    try:
        return await Threads(1, "clusterkit/once").run(work)
    except NoThread as error:  # the caller gets it, so it is no failure of the task
        return None, error


def _outcome_of(job: Callable[[], object]) -> _Outcome:
    try:
        return call_and_clean_up(job), None
    except BaseException as error:  # noqa: BLE001 - `once` raises it; in a task, SystemExit would stop the loop
        return None, error


async def _finish_alone(running: asyncio.Task[_Outcome], lock: Lock) -> None:
    """Wait for a thread whose caller was cancelled, and record its job as done if it succeeds."""
    result, error = await running
    if error is not None:
        logger.warning("job %r failed after its caller was cancelled", lock.name, exc_info=printable(error))
    elif inspect.iscoroutine(result):
        result.close()
    elif not inspect.isawaitable(result):
        with suppress(LockLost):
            await lock.finish()
