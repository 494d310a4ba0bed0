"""Runs a coroutine on the event loop of another thread, and waits for it.

The coroutine runs in a copy of the caller's context. It is cancelled if the caller is interrupted, is cancelled or runs
out of time. If the loop is closed, `run_on` and `arun_on` raise `RuntimeError`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeVar
from weakref import WeakSet

T = TypeVar("T")

background_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
"""The loops that serve blocking calls.

Code on such a loop must not wait for a thread of the program, because that thread may be waiting for the loop.
"""


def _submit[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> Future[T]:
    try:
        return asyncio.run_coroutine_threadsafe(work, loop)
    except RuntimeError:
        work.close()
        raise


def run_on[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
    """Run ``work`` on ``loop``, block until it has ended, and return its result.

    Raises `TimeoutError` after ``timeout`` seconds.
    """
    done = _submit(loop, work)
    try:
        return done.result(timeout)
    finally:
        done.cancel()


async def arun_on[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Run ``work`` on ``loop``, and await its result. The caller may be on any event loop, including ``loop``."""
    if asyncio.get_running_loop() is loop:
        return await work
    return await asyncio.wrap_future(_submit(loop, work))


def finish[T](work: Awaitable[T]) -> T:
    """Return the result of a coroutine that blocks instead of suspending, and so needs no event loop."""
    try:
        work.send(None)  # type: ignore[attr-defined]
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a coroutine that runs without an event loop has suspended")


class WaitingThread:
    """Lets a coroutine run functions in the thread that is blocked waiting for that coroutine.

    An example is a query that must be part of that thread's database transaction.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], object] | None] = SimpleQueue()

    def run_on(self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        """Run ``work`` on ``loop`` and block for its result, like the function `run_on`. Call this method only once.

        While it waits, the calling thread runs the functions that are passed to `start` and `call`.
        """
        began = loop.time()
        done = _submit(loop, work)
        done.add_done_callback(lambda _: self._calls.put(None))
        try:
            while function := self._next(None if timeout is None else began + timeout - loop.time()):
                function()
            return done.result(0)
        finally:
            done.cancel()

    def _next(self, timeout: float | None) -> Callable[[], object] | None:
        if timeout is None or timeout > 0:
            with suppress(Empty):
                return self._calls.get(timeout=timeout)
        return None

    def start(self, function: Callable[[], object]) -> None:
        """Queue ``function`` for the waiting thread, and return without waiting for the call."""
        self._calls.put(function)

    async def call(self, function: Callable[[], T]) -> T:
        """Run ``function`` in the waiting thread, and return its result."""
        answer: Future[T] = Future()
        self.start(partial(_answer, answer, function))
        return await asyncio.wrap_future(answer)


def _answer[T](answer: Future[T], function: Callable[[], T]) -> None:
    if answer.set_running_or_notify_cancel():
        try:
            answer.set_result(function())
        except Exception as error:  # noqa: BLE001 - the coroutine gets it
            answer.set_exception(error)
