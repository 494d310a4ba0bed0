"""``soft_timeout``: raises `SoftTimeout` inside a function that runs too long, once, so that it can clean up.

An ``async`` function is cancelled, and gets a `SoftCancellation` instead of the `asyncio.CancelledError`. That class
derives from both exceptions, so the locks, task groups and drivers on its way unwind as after any cancellation.

A plain function must be in the main thread, as it is in a job's process. It gets a signal, which also ends a blocking
call. The signal is neither SIGALRM nor SIGUSR1, which jobs and servers use themselves, and a thread sends it, so no
timer of the process is taken either.
"""

import asyncio
import logging
import signal
import threading
from collections.abc import Awaitable, Callable, Generator
from types import CodeType, FrameType, coroutine
from typing import Any, TypeVar

from clusterkit.base.introspection.frames import is_inside, stack_of
from clusterkit.jobs.declaring.control import SoftTimeout
from clusterkit.runtime import is_simulated, machine_time

T = TypeVar("T")

_AGAIN = 0.01  # seconds until the next signal, if the handler has declined to interrupt the function
# Seconds until the next signal if the handler has not run, as when a blocking call began just after the signal. This
# doubles each time: C code may restart its wait at each signal, and run the handler only when that wait times out.
_UNANSWERED = 0.25
_uninterrupted: set[CodeType] = {logging.Handler.handle.__code__}  # a log handler would swallow the exception


class SoftCancellation(SoftTimeout, asyncio.CancelledError):
    """The `SoftTimeout` inside an ``async`` function."""


class SoftInterrupt(SoftTimeout, KeyboardInterrupt):
    """The `SoftTimeout` inside a call of psycopg 3, which cancels its query only for a `KeyboardInterrupt`.

    After any other exception the server would continue, with the query's locks, and the connection would be unusable.
    """


def uninterrupted[F: Callable[..., Any]](function: F) -> F:
    """Mark a short function during which no `SoftTimeout` may be raised."""
    _uninterrupted.add(function.__code__)
    return function


class SoftLimit:
    """The limit of one attempt, whose time starts now. ``on_reached`` is called before the function is interrupted."""

    def __init__(self, seconds: float, on_reached: Callable[[], None]) -> None:
        self._text = f"the attempt took longer than its soft_timeout of {seconds:g} s"
        self._left: float | None = seconds  # None once it is reached
        self._on_reached = on_reached

    def _reach(self) -> None:
        self._left = None
        self._on_reached()

    def call(self, function: Callable[[], T]) -> T:
        """Call a plain ``function`` under the soft time limit, and return its result.

        No limit applies in a simulation or outside the main thread. Only tests call this method in those cases.
        """
        if self._left is None or threading.current_thread() is not threading.main_thread() or is_simulated():
            return function()
        began, thread, has_ended = machine_time(), threading.get_ident(), threading.Event()
        is_running = was_declined = False

        def remind(delay: float) -> None:
            nonlocal was_declined
            repeat_at, interval = 0.0, _UNANSWERED
            while not has_ended.wait(delay) and self._left is not None:
                if was_declined or machine_time() >= repeat_at:
                    interval = _UNANSWERED if was_declined else 2 * interval
                    was_declined, repeat_at = False, machine_time() + interval
                    signal.pthread_kill(thread, signal.SIGVTALRM)
                delay = _AGAIN

        def interrupt(_: int, frame: FrameType | None) -> None:
            nonlocal was_declined
            if not is_running or self._left is None or is_inside(frame, _uninterrupted):
                was_declined = True
                return
            self._reach()
            is_in_query = any(place.module == "psycopg.connection" for place in stack_of(frame))
            raise (SoftInterrupt if is_in_query else SoftTimeout)(self._text)

        timer = threading.Thread(target=remind, args=[self._left], name="clusterkit/soft_timeout", daemon=True)
        former = signal.signal(signal.SIGVTALRM, interrupt)
        try:
            timer.start()
            is_running = True
            return function()
        except SoftInterrupt as error:  # outside the function, it must not look like Ctrl-C
            raise SoftTimeout(self._text).with_traceback(error.__traceback__) from None
        finally:
            is_running = False
            has_ended.set()
            if timer.is_alive():  # its last signal must find the handler
                timer.join()
            signal.signal(signal.SIGVTALRM, signal.SIG_DFL if former is None else former)
            if self._left is not None:
                self._left -= machine_time() - began

    async def wait(self, work: Awaitable[T]) -> T:
        """Await a function in the current task, for the time that `call` has left."""
        if self._left is None:
            return await work
        try:
            return await self._drive(work, self._left)
        except SoftCancellation as error:  # outside the function, it must not look like a cancellation
            raise SoftTimeout(self._text) from error

    @coroutine
    def _drive(self, work: Awaitable[T], seconds: float) -> Generator[Any, Any, T]:
        """Do what ``await`` does, but cancel the task after ``seconds``, and deliver that as a `SoftCancellation`."""
        task, steps, is_requested = asyncio.current_task(), _awaited(work), False
        assert task is not None
        earlier = task.cancelling()

        def cancel() -> None:
            nonlocal is_requested
            self._reach()
            is_requested = task.cancel()

        timer = task.get_loop().call_later(seconds, cancel)
        try:
            awaited = steps.send(None)
            while True:
                error = None
                try:
                    yield awaited
                except BaseException as thrown:  # noqa: BLE001 - the function gets it
                    error = thrown
                if is_requested and isinstance(error, asyncio.CancelledError):
                    is_requested = False
                    if task.uncancel() <= earlier:  # otherwise other code waits for this cancellation
                        error = SoftCancellation(self._text)
                awaited = steps.send(None) if error is None else steps.throw(error)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            timer.cancel()
            if is_requested:  # an awaited task has swallowed it
                task.uncancel()


async def _awaited[T](work: Awaitable[T]) -> T:
    return await work
