"""The leak check: finds tasks, timers and streams that a test left on its loop.

The check first runs a few iterations of the loop, so that work which is about to finish can do so. Then it reports
everything that remains, with the line where it waits.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

from clusterkit.base.introspection.frames import waiting_places
from clusterkit.base.introspection.loops import descriptors_of, timers_of
from clusterkit.errors import ClusterError

_TURNS = 20  # enough for a cancelled task, its transport and the transport's callback


class LeakError(ClusterError, AssertionError):
    """A test left something running. The message lists it."""


def check_leaks(runner: asyncio.Runner) -> None:
    """Raise `LeakError` if anything is left on the runner's loop. Takes no virtual time."""
    if left := find_leaks(runner):
        raise LeakError("left behind:\n" + "\n".join(f"  {what}" for what in left))


def find_leaks(runner: asyncio.Runner) -> list[str]:
    """Return a description of everything that remains on the runner's loop after a few iterations."""
    loop = runner.get_loop()
    for _ in range(_TURNS):
        if not _left(loop):
            return []
        runner.run(asyncio.sleep(0))
    return _left(loop)


def _left(loop: asyncio.AbstractEventLoop) -> list[str]:
    tasks = [f"task {task}" for task in waiting_tasks(loop)]
    timers = [f"timer at {timer.when():.6f} s: {timer!r}" for timer in _timers(loop) if not timer.cancelled()]
    return [*tasks, *timers, *descriptors_of(loop), *getattr(loop, "open", {}).values()]


def _timers(loop: asyncio.AbstractEventLoop) -> Iterable[asyncio.TimerHandle]:
    own = getattr(loop, "timers", None)
    return own() if own else timers_of(loop)


def waiting_tasks(loop: asyncio.AbstractEventLoop) -> list[str]:
    """Return the name of each unfinished task and the line where it waits, sorted."""
    return sorted(f"{task.get_name()} at {_where(task.get_coro())}" for task in asyncio.all_tasks(loop))


def _where(work: Any) -> str:
    """Return the innermost line of a suspended coroutine that is not part of asyncio."""
    places = [place for place in waiting_places(work) if "/asyncio/" not in place.file]
    if not places:
        return f"the start of {getattr(work, '__qualname__', work)}"
    return f"{places[-1].file}:{places[-1].line} in {places[-1].function}"
