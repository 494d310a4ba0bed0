"""Tells whether a handler's wait for other actors can end without their answers.

A cycle is a deadlock only if none of its waits can. asyncio keeps no record of how a task waits, and recording it for
every call would slow them all down, so this module reads the suspended coroutines of the handler's task. It runs only
for handlers that are already known to be part of a cycle.

Reading frames can show that a wait is plain, but not what other code will do. So a wait is *uncertain* if it is inside
a context manager that is not known here, in code that deals with cancellation, or behind frames that cannot be read.
A cycle with an uncertain wait is broken only shortly before a call times out (`clusterkit.core.kernel.deadlocks`), so
taking a plain wait for an uncertain one only delays the error.

A timeout is *short* if it is less than `Config.call_timeout`. A longer timeout is a safety net rather than a plan. A
timeout that leaves no trace in the waiting functions is not seen, such as a timeout in a hook, or another task that
cancels the call.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from enum import IntEnum
from functools import partial
from typing import Any

from clusterkit.base.introspection.tasks import (
    MAX_DEPTH,
    SuspendedCall,
    awaited_by,
    is_running,
    parts_of,
    suspended_calls,
    waiter_of,
)
from clusterkit.core.kernel.calls import Call
from clusterkit.core.kernel.turns import deadline
from clusterkit.runtime import now

_SENDING = ("call", "send_with_retries")  # the library's functions whose ``timeout`` is the one that their caller chose
_KNOWN_PACKAGES = ("clusterkit", "asyncio", "_io", "_thread", "opentelemetry", "sentry_sdk")  # of context managers
_CANCELLING = frozenset({"cancel", "CancelledError"})


class Waiting(IntEnum):
    """How a handler waits."""

    FIRMLY = 0
    UNTIL_DEADLINE = 1
    """With a short timeout of the library, which the calls that it has caused inherit."""
    LOOSELY = 2
    """With a short timeout of asyncio, for the first of several results, or for something other than an actor."""


def waiting_of(task: asyncio.Task[Any], call_timeout: float) -> Waiting:
    """Return how the task of a handler is waiting now."""
    waiting = _of_future(task, call_timeout, MAX_DEPTH)
    return Waiting.LOOSELY if waiting is None else waiting


def is_uncertain(task: asyncio.Task[Any]) -> bool:
    """Return whether code that is not known here, such as a cancel scope of anyio, may end the wait of a task."""
    return any(_has_unknown_code(part) for part in awaited_by(task) if isinstance(part, asyncio.Task))


def awaits(future: Any, other: object, *, owns: bool = False) -> bool:
    """Return whether a task or future is waiting for ``other``, directly or through asyncio's functions.

    With ``owns``, a wait counts only if cancelling it cancels ``other`` too, which `shield` and `wait` do not.
    """
    return any(part is other for part in awaited_by(future, owns=owns))


def _has_unknown_code(task: asyncio.Task[Any]) -> bool:
    calls = suspended_calls(task)
    for call in calls:
        is_programs = call.package not in ("clusterkit", "asyncio")
        if is_programs and (call.mentions(_CANCELLING) or any(map(_is_unknown_block, call.held_objects()))):
            return True
    return bool(calls) and not calls[-1].awaits_a_future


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
    return _of_all(parts_of(future), limit, depth)


def _of_all(futures: Iterable[Any], limit: float, depth: int) -> Waiting | None:
    """Return how a wait for several ``futures`` waits for actors, or None if none of them does.

    The result is the greatest `Waiting` among the futures, because the future that waits most loosely may be the one in
    the cycle, and may end soon.
    """
    parts = (_of_future(future, limit, depth - 1) for future in futures)
    return max((part for part in parts if part is not None), default=None)


def _of_task(task: asyncio.Task[Any], limit: float, depth: int) -> Waiting | None:
    """Return how a task waits for actors, from its suspended calls, or None if it waits for something else."""
    least = Waiting.FIRMLY
    is_in_library = False
    timeout = None
    awaited: Iterable[Any] = [waiter_of(task)]

    # Go from the outermost call inwards. The library's own use of asyncio does not count as the program's.
    for call in suspended_calls(task):
        if call.package == "clusterkit":
            if timeout is None and call.name in _SENDING:
                timeout = call.variable("timeout")
            is_in_library = True
        elif call.package != "asyncio":
            is_in_library, timeout = False, None
            least = max([least, *_blocks_of(call, limit)])
        elif not is_in_library:
            if call.may_end_early(partial(_is_short, limit=limit)):
                return Waiting.LOOSELY
            awaited = call.awaited_futures() or awaited

    if is_in_library:
        return max(least, Waiting.UNTIL_DEADLINE) if _is_short(timeout, limit) else least
    inner = _of_all(awaited, limit, depth)
    return None if inner is None else max(least, inner)


def _blocks_of(call: SuspendedCall, limit: float) -> Iterator[Waiting]:
    """Yield a `Waiting` for each active ``asyncio.timeout`` or short `deadline` block that a coroutine is in."""
    for block in call.held_objects():
        if type(block) is deadline and block.expires_at < now() + limit:
            yield Waiting.UNTIL_DEADLINE
        elif type(block) is asyncio.Timeout and is_running(block):
            yield Waiting.LOOSELY if _is_short((block.when() or 0.0) - now(), limit) else Waiting.FIRMLY


def _is_short(timeout: object, limit: float) -> bool:
    return isinstance(timeout, (int, float)) and timeout < limit
