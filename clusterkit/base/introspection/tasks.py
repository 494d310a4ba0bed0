"""Finds out what a task is waiting for. asyncio keeps no public record of that."""

import asyncio
import gc
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import Context, ContextVar
from types import AsyncGeneratorType, BuiltinMethodType, FrameType, MethodType
from typing import Any

from clusterkit.base.introspection.frames import awaited_in, place_of, suspended_frames

MAX_DEPTH = 16  # tasks that await each other
_PLAIN_ENDS = ("NoneType", "FutureIter", "tuple_iterator")  # what the innermost frame awaits: a future or a `Waiter`

BLOCKING_CALL: ContextVar[object] = ContextVar("clusterkit_blocking_call")
"""Identifies the call of the blocking API in which a thread waits. The tasks of that call inherit it."""


class SuspendedCall:
    """One of the coroutines of a waiting task."""

    def __init__(self, coroutine: Any, frame: FrameType) -> None:
        self._coroutine = coroutine
        self._frame = frame
        place = place_of(frame)
        self.package, self.name = place.package, place.name

    def variable(self, name: str) -> Any:
        """Return the value of a local variable, or None."""
        return self._frame.f_locals.get(name)

    def mentions(self, names: Iterable[str]) -> bool:
        """Return whether the code uses any of ``names``, as a global or as an attribute."""
        return any(name in self._frame.f_code.co_names for name in names)

    def held_objects(self) -> Iterator[Any]:
        """Yield the variables and the open ``with`` blocks. A block has no variable, but the collector can see it."""
        coroutine = self._coroutine
        while (wrapped := getattr(coroutine, "_work", None)) is not None:  # one of our own wrappers
            coroutine = wrapped
        for held in gc.get_referents(coroutine):
            yield held.__self__ if type(held) in (MethodType, BuiltinMethodType) else held

    @property
    def awaits_a_future(self) -> bool:
        """Whether the coroutine awaits a future, and not something that hides its frame, such as an async generator."""
        return type(awaited_in(self._coroutine)).__name__ in _PLAIN_ENDS

    # -- for calls of asyncio's own functions

    def awaited_futures(self) -> list[Any]:
        """Return the futures that this call waits for indirectly, as ``wait_for``, ``wait`` and a ``TaskGroup`` do.

        Such a call is suspended at an internal future, and not at the returned futures themselves.
        """
        if self.name == "wait_for" and asyncio.isfuture(self.variable("fut")):
            return [self.variable("fut")]
        if isinstance(group := self.variable("self"), asyncio.TaskGroup):
            return list(vars(group).get("_tasks") or ())
        return list(self.variable("fs") or ())

    def may_end_early(self, is_short: Callable[[object], bool]) -> bool:
        """Return whether this call may return at the first of several results, or at a short timeout.

        ``is_short(timeout)`` says whether a timeout counts as short.
        """
        is_first = self.name == "wait" and self.variable("return_when") == asyncio.FIRST_COMPLETED
        if self.name == "_wait_for_one" or (is_first and len(self.variable("fs")) > 1):
            return True
        return self.name in ("wait", "wait_for") and is_short(self.variable("timeout"))


def suspended_calls(task: asyncio.Task[Any]) -> list[SuspendedCall]:
    """Return the coroutines of a task, outermost first."""
    return [SuspendedCall(coroutine, frame) for coroutine, frame in suspended_frames(task.get_coro())]


def waiter_of(task: asyncio.Task[Any]) -> Any:
    """Return the future at which a task is suspended, or None."""
    return getattr(task, "_fut_waiter", None)


def parts_of(future: Any, *, with_shielded: bool = True) -> list[Any]:
    """Return the futures behind the result of `asyncio.gather`, or the task behind an `asyncio.shield`."""
    return list(getattr(future, "_children", None) or (_shielded_by(future) if with_shielded else ()))


def _shielded_by(future: Any) -> Iterator[Any]:
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "").startswith("shield."):
            yield from (held for cell in callback.__closure__ if isinstance(held := cell.cell_contents, asyncio.Task))


def is_running(block: asyncio.Timeout) -> bool:
    """Return whether the timer of an `asyncio.timeout` block is set."""
    return vars(block).get("_timeout_handler") is not None


def awaited_by(future: Any, depth: int = MAX_DEPTH, *, owns: bool = False) -> Iterator[Any]:
    """Yield a task or future, and everything that it is waiting for, directly or through asyncio's functions.

    With ``owns``, a wait counts only if cancelling the waiter also cancels the awaited future. That excludes `shield`
    and `wait`.
    """
    yield future
    if not isinstance(future, asyncio.Task):
        awaited = parts_of(future, with_shielded=not owns)
    else:
        awaited = [waiter_of(future)]
        for call in suspended_calls(future):
            if call.package == "asyncio" and not (owns and call.variable("fs") is not None):
                awaited += call.awaited_futures()
    for part in dict.fromkeys(awaited) if depth else ():
        if part is not None:
            yield from awaited_by(part, depth - 1, owns=owns)


def needed_by(future: Any, tasks: Collection[Any], depth: int = MAX_DEPTH) -> set[Any]:
    """Return those of ``tasks`` that a task or future is waiting for, or none if it can continue without them.

    It follows asyncio's functions, and threads that use the blocking API. A timeout does not count as a way to
    continue. A wait for an event or a queue is not followed, because anybody may end it.
    """
    if future in tasks:
        return {future}

    parts, is_one_enough = parts_of(future), False
    if isinstance(future, asyncio.Task):
        calls = list(_calls_through_generators(future.get_coro()))
        parts = [waiter_of(future), *_of_thread(future, calls, tasks)]
        for call in (call for call in calls if call.package == "asyncio"):
            # The iterator of `asyncio.as_completed` has its unfinished futures in ``_todo``.
            parts = getattr(call.variable("self"), "_todo", None) or call.awaited_futures() or parts
            is_one_enough |= call.may_end_early(lambda _timeout: False)

    found = [needed_by(part, tasks, depth - 1) for part in parts if depth]
    if is_one_enough and not all(found):
        return set()
    return set().union(*found)


def _calls_through_generators(awaited: Any) -> Iterator[SuspendedCall]:
    """Yield the coroutines in ``awaited``, outermost first, including those that an async generator awaits."""
    for coroutine, frame in suspended_frames(awaited):
        yield SuspendedCall(coroutine, frame)
        awaited = awaited_in(coroutine)
    match gc.get_referents(awaited):  # the awaitable of a generator's step has no attribute for its generator
        case [AsyncGeneratorType() as generator, *_]:
            yield from _calls_through_generators(generator.ag_await)


def _of_thread(task: asyncio.Task[Any], calls: list[SuspendedCall], tasks: Collection[Any]) -> list[Any]:
    """Return those of ``tasks`` that block the thread for which ``task`` waits in the last of its ``calls``.

    `asyncio.to_thread` and its relatives in other libraries hold the context in which their thread runs.
    """
    contexts = [held for call in calls[-1:] for held in call.held_objects() if isinstance(held, Context)]
    marks = {context.get(BLOCKING_CALL) for context in contexts} - {None, task.get_context().get(BLOCKING_CALL)}
    return [other for mark in marks for other in tasks if other.get_context().get(BLOCKING_CALL) is mark]
