"""Tells whether a handler's wait for other actors can end without their answers.

Only a cycle of waits that cannot is a deadlock. asyncio keeps no record of how a task waits, and recording it for every
call would slow them all down, so this module reads the suspended coroutines of the handler's task. It runs only for
handlers that are already known to be part of a cycle.

A timeout is *short* if it is less than `Config.call_timeout`. A longer one is a safety net rather than a plan.
"""

import asyncio
import gc
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from types import FrameType, MethodType
from typing import Any

from clusterkit.kernel.calls import Call
from clusterkit.kernel.turns import deadline
from clusterkit.runtime import now

_SENDING = ("call", "_repeat")  # the library's functions whose ``timeout`` is the one that their caller chose
_MAX_DEPTH = 16  # tasks that await each other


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
        package, name = str(frame.f_globals.get("__name__")).partition(".")[0], frame.f_code.co_name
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
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)


def _blocks_of(coroutine: Any, limit: float) -> Iterator[Waiting]:
    """Find the short timeout blocks that a coroutine is in. They have no variable, but the collector can see them."""
    for held in gc.get_referents(coroutine):
        block = held.__self__ if type(held) is MethodType else held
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
