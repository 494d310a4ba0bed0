"""A time limit for ``init`` and ``terminate``, which also holds for code that ignores its cancellation.

Such code is abandoned 3 s after its timeout. The key starts again, and the old instance can save nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable

_CANCELS = 3  # a ``finally`` block may hang on the same connection as the code before it
_PAUSE = 1.0  # seconds between them


async def finishes_within(timeout: float, work: Awaitable[object], abandon: Callable[[], object]) -> bool:
    """Await ``work`` in the current task, and return whether it finished within ``timeout`` seconds.

    After the timeout, ``work`` is cancelled. If it keeps running after several cancellations, ``abandon`` is called.
    """
    loop, task, cancels = asyncio.get_running_loop(), asyncio.current_task(), 0
    assert task is not None
    timer: asyncio.TimerHandle
    earlier = task.cancelling()  # requests that a handler has dealt with

    def cancel() -> None:
        nonlocal cancels, timer
        if cancels == _CANCELS:
            abandon()
            return
        cancels += 1
        task.cancel()
        timer = loop.call_later(_PAUSE, cancel)

    timer = loop.call_later(timeout, cancel)
    try:
        await work
    except asyncio.CancelledError:
        if not cancels or task.cancelling() > earlier + cancels:  # the node has cancelled it too
            raise
    finally:
        timer.cancel()
        for _ in range(cancels):
            task.uncancel()
    return not cancels
