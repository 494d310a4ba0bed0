"""What a task awaits here, so that the runtime can resume it in the moment in which its message arrives.

A future resumes its task one iteration of the loop later, and needs a handle of the loop for it. A `Waiter` keeps the
function that takes the next step of its task, and `resume` calls it: in the task's own context, as the current task.

asyncio's tasks wait for any object with the attribute ``_asyncio_future_blocking`` (see `asyncio.isfuture`): they hand it
that function by ``add_done_callback``, ask it for its ``result`` when they go on, and pass their cancellation to it.

Switching the current task takes two private functions of asyncio. Without them, a task awaits a plain future instead, and
is resumed by the loop as any other: slower, but with the same results.
"""

import asyncio
from collections.abc import Callable, Generator, Sequence
from contextvars import Context, copy_context
from types import NoneType
from typing import TYPE_CHECKING, Any, NoReturn

from clusterkit.runtime import task_of

_enter_task: Any = getattr(asyncio.tasks, "_enter_task", None)
_leave_task: Any = getattr(asyncio.tasks, "_leave_task", None)
USES_FUTURES = _enter_task is None or _leave_task is None
"""Whether waiters fall back to plain futures."""


class Waiter:
    """Is awaited by one task at a time. A subclass has all annotated names as slots, and sets the first three.

    ``is_done`` is True from the moment in which the task is to go on, and while no task waits.
    """

    if not TYPE_CHECKING:  # for which a class without slots has no attributes either
        __slots__ = ()
    _loop: asyncio.AbstractEventLoop
    is_done: bool
    _step: Callable[[Any], object] | None
    _asyncio_future_blocking: bool
    _context: Context
    result = NoneType  # the task calls it: it returns None without running Python

    def __await__(self) -> Generator[Any, None, None]:
        """Wait until `resume` or `wake`."""
        if USES_FUTURES:
            return self._wait_for_future()
        self._asyncio_future_blocking = True
        return iter((self,))  # type: ignore[return-value]  # a tuple costs less than a generator

    def _wait_for_future(self) -> Generator[Any, None, None]:
        future = self._loop.create_future()

        def step(_: object) -> None:
            if not future.done():
                future.set_result(None)

        self.add_done_callback(step)
        try:
            yield from future
        finally:
            if self._step is step:
                self.is_done = True  # also after a cancellation

    def wake(self) -> None:
        """Let the task go on in the next iteration of the loop; does nothing if none waits."""
        if not self.is_done:
            self.is_done = True
            if self._step is not None:  # else the task has not begun to wait, and will not
                self._loop.call_soon(self._step, self, context=self._context)

    def resume_later(self) -> None:
        """Do as `wake` for one whose ``is_done`` was set for `resume`."""
        self.is_done = False
        self.wake()

    def done(self) -> bool:
        """Return ``is_done``: anyio asks that of whatever a task waits for."""
        return self.is_done

    # -- called by the task

    def add_done_callback(self, step: Callable[["Waiter"], object], *, context: Context | None = None) -> None:
        """Keep the function that lets the task go on."""
        self._step = step
        self._context = copy_context() if context is None else context  # an empty one is false

    def cancel(self, msg: object = None) -> bool:
        """Let the task go on with its cancellation; return False if it is to go on already."""
        if self.is_done:
            return False
        self.is_done = True
        if self._step is not None:
            cancelled = self._loop.create_future()  # not kept here: another task may wait before this one goes on
            cancelled.cancel(msg)
            self._loop.call_soon(self._step, cancelled, context=self._context)
        return True


def resume(loop: asyncio.AbstractEventLoop, waiters: Sequence[Waiter]) -> None:
    """Let the tasks of waiters go on here and now, one after the other, each up to its next ``await`` that waits.

    The caller has set their ``is_done``, and handles no exception: the tasks would see it as their own.
    """
    if USES_FUTURES:
        for waiter in waiters:
            waiter.resume_later()
        return
    running = task_of(loop)
    if running is not None:
        _leave_task(loop, running)
    try:
        for waiter in waiters:
            try:
                waiter._context.run(waiter._step, waiter)  # type: ignore[arg-type]
            except BaseException as error:  # noqa: BLE001 - it goes where it goes from all that the loop runs
                if _is_entered(waiter._context):  # shared with a task further up the stack, so the step has not begun
                    waiter.resume_later()
                else:
                    loop.call_soon(_raise, error)
    finally:
        if running is not None:
            _enter_task(loop, running)


def _is_entered(context: Context) -> bool:
    try:
        context.run(lambda: None)
    except RuntimeError:
        return True
    return False


def _raise(error: BaseException) -> NoReturn:
    raise error
