"""Tells whether a handler's wait for other actors can end without their answers.

Only a cycle of waits that cannot is a deadlock. asyncio keeps no record of how a task waits, and recording it for every
call would slow them all down, so this module reads the suspended coroutines of the handler's task. It runs only for
handlers that are already known to be part of a cycle.

Reading frames can show that a wait is plain, but not what other code will do. So a wait is *uncertain* if it is inside
a context manager that is not known here, in code that deals with cancellation, or behind frames that cannot be read.
Time decides about those (`clusterkit.kernel.deadlocks`). A mistake in that direction only delays the error.

A timeout is *short* if it is less than `Config.call_timeout`. A longer one is a safety net rather than a plan.
"""

import asyncio
import gc
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from enum import IntEnum
from types import BuiltinMethodType, FrameType, MethodType
from typing import Any

from clusterkit.kernel.calls import Call
from clusterkit.kernel.turns import deadline
from clusterkit.runtime import now

_SENDING = ("call", "send_with_retries")  # the library's functions whose ``timeout`` is the one that their caller chose
_MAX_DEPTH = 16  # tasks that await each other
_KNOWN_PACKAGES = ("clusterkit", "asyncio", "_io", "_thread", "opentelemetry", "sentry_sdk")  # of context managers
_CANCELLING = frozenset({"cancel", "CancelledError"})
_PLAIN_ENDS = ("NoneType", "FutureIter", "tuple_iterator")  # what the innermost frame awaits: a future or a `Waiter`


class Waiting(IntEnum):
    """How a handler waits."""

    FIRMLY = 0
    UNTIL_DEADLINE = 1
    """With a short timeout of the library, which the calls that it has caused inherit."""
    LOOSELY = 2
    """With a short timeout of asyncio, for the first of several results, or for something other than an actor."""


def waiting_of(task: asyncio.Task[Any], call_timeout: float) -> Waiting:
    """Return how the task of a handler is waiting now."""
    waiting = _of_future(task, call_timeout, _MAX_DEPTH)
    return Waiting.LOOSELY if waiting is None else waiting


def is_uncertain(task: asyncio.Task[Any]) -> bool:
    """Return whether code that is not known here, such as a cancel scope of anyio, may end the wait of a task."""
    return any(_has_unknown_code(part) for part in _awaited_by(task, _MAX_DEPTH) if isinstance(part, asyncio.Task))


def awaits(future: Any, other: object, *, owns: bool = False) -> bool:
    """Return whether a task or future is waiting for ``other``, directly or through asyncio's functions.

    With ``owns``, a wait counts only if cancelling it cancels ``other`` too, which `shield` and `wait` do not.
    """
    return any(part is other for part in _awaited_by(future, _MAX_DEPTH, owns=owns))


def _awaited_by(future: Any, depth: int, *, owns: bool = False) -> Iterator[Any]:
    """Yield a task or future, and everything that it is waiting for."""
    yield future
    if not isinstance(future, asyncio.Task):
        awaited = list(getattr(future, "_children", None) or (() if owns else _shielded_by(future)))
    else:
        awaited = [getattr(future, "_fut_waiter", None)]
        for _, frame in _frames(future):
            if _package_of(frame) == "asyncio" and not (owns and "fs" in frame.f_locals):
                awaited += _awaited_in(frame.f_code.co_name, frame.f_locals)
    for part in dict.fromkeys(awaited) if depth else ():
        if part is not None:
            yield from _awaited_by(part, depth - 1, owns=owns)


def _has_unknown_code(task: asyncio.Task[Any]) -> bool:
    innermost = None
    for coroutine, frame in _frames(task):
        innermost = _inside(coroutine)
        if _package_of(frame) not in ("clusterkit", "asyncio") and (
            _CANCELLING.intersection(frame.f_code.co_names) or any(map(_is_unknown_block, _held_by(coroutine)))
        ):
            return True
    return type(innermost).__name__ not in _PLAIN_ENDS  # such as an async generator, which hides its frame


def _is_unknown_block(held: object) -> bool:
    kind = type(held)
    if not (hasattr(kind, "__exit__") or hasattr(kind, "__aexit__")) or kind in (suppress, nullcontext):
        return False
    return str(kind.__module__).partition(".")[0] not in _KNOWN_PACKAGES


def _of_future(future: Any, limit: float, depth: int) -> Waiting | None:
    """Return how a task or future waits for actors, or None if it does not."""
    if isinstance(future, Call) or not depth:
        return Waiting.FIRMLY
    if isinstance(future, asyncio.Task):
        return None if future.done() else _of_task(future, limit, depth)
    return _of_all(getattr(future, "_children", None) or _shielded_by(future), limit, depth)  # as made by `gather`


def _of_all(futures: Iterable[Any], limit: float, depth: int) -> Waiting | None:
    """Combine the parts of a wait. The loosest decides, because it may be the one in the cycle, and it ends soon."""
    parts = (_of_future(future, limit, depth - 1) for future in futures)
    return max((part for part in parts if part is not None), default=None)


def _of_task(task: asyncio.Task[Any], limit: float, depth: int) -> Waiting | None:
    least, is_in_library, timeout = Waiting.FIRMLY, False, None
    awaited: Iterable[Any] = [getattr(task, "_fut_waiter", None)]
    for coroutine, frame in _frames(task):
        package, name = _package_of(frame), frame.f_code.co_name
        if package == "clusterkit":
            if timeout is None and name in _SENDING:
                timeout = frame.f_locals.get("timeout")
            is_in_library = True
        elif package != "asyncio":
            is_in_library, timeout = False, None
            least = max([least, *_blocks_of(coroutine, limit)])
        elif not is_in_library:
            if _ends_early(name, frame.f_locals, limit):
                return Waiting.LOOSELY
            awaited = _awaited_in(name, frame.f_locals) or awaited
    if is_in_library:
        return max(least, Waiting.UNTIL_DEADLINE) if _is_short(timeout, limit) else least
    inner = _of_all(awaited, limit, depth)
    return None if inner is None else max(least, inner)


def _frames(task: asyncio.Task[Any]) -> Iterator[tuple[Any, FrameType]]:
    """Yield the coroutines of a task with their frames, outermost first."""
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None)) is not None:
        yield awaited, frame
        awaited = _inside(awaited)


def _inside(coroutine: Any) -> Any:
    return getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _held_by(coroutine: Any) -> Iterator[Any]:
    """Yield a coroutine's variables and open ``with`` blocks. A block has no variable, but the collector can see it."""
    while (wrapped := getattr(coroutine, "_work", None)) is not None:  # one of our own wrappers
        coroutine = wrapped
    for held in gc.get_referents(coroutine):
        yield held.__self__ if type(held) in (MethodType, BuiltinMethodType) else held


def _blocks_of(coroutine: Any, limit: float) -> Iterator[Waiting]:
    """Find the short timeout blocks that a coroutine is in."""
    for block in _held_by(coroutine):
        if type(block) is deadline and block.expires_at < now() + limit:
            yield Waiting.UNTIL_DEADLINE
        elif type(block) is asyncio.Timeout and vars(block).get("_timeout_handler") is not None:
            yield Waiting.LOOSELY if _is_short((block.when() or 0.0) - now(), limit) else Waiting.FIRMLY


def _ends_early(name: str, variables: Mapping[str, Any], limit: float) -> bool:
    """Return whether one of asyncio's functions may return before everything that it waits for is done."""
    if name == "wait" and variables.get("return_when") == asyncio.FIRST_COMPLETED and len(variables["fs"]) > 1:
        return True
    return name == "_wait_for_one" or (name in ("wait", "wait_for") and _is_short(variables.get("timeout"), limit))


def _awaited_in(name: str, variables: Mapping[str, Any]) -> Iterable[Any]:
    """Return the futures for which one of asyncio's functions waits through a future of its own."""
    if name == "wait_for" and asyncio.isfuture(variables.get("fut")):
        return [variables["fut"]]
    if isinstance(group := variables.get("self"), asyncio.TaskGroup):
        return list(vars(group).get("_tasks") or ())
    return list(variables.get("fs", ()))


def _shielded_by(future: Any) -> Iterator[Any]:
    """Find the task behind the result of `asyncio.shield`."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "").startswith("shield."):
            yield from (held for cell in callback.__closure__ if isinstance(held := cell.cell_contents, asyncio.Task))


def _is_short(timeout: object, limit: float) -> bool:
    return isinstance(timeout, int | float) and timeout < limit
