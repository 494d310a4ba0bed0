"""A helper for WebSockets, where one coroutine sends a topic's messages and another receives from the browser."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from clusterkit.runtime import Tasks, uninterrupted


async def until_one_ends(*work: Coroutine[Any, Any, object]) -> None:
    """Run coroutines concurrently until the first one finishes, cancel the others, and raise its error if it failed.

    A ``WebSocketDisconnect`` of any framework counts as a normal finish, not as an error::

        await until_one_ends(send(), receive())
    """
    tasks = Tasks("websocket", logged=False)
    running = [tasks.spawn(coroutine, str(number)) for number, coroutine in enumerate(work)]
    try:
        ended, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await uninterrupted(tasks.aclose)()
    for task in ended:
        error = None if task.cancelled() else task.exception()
        if error is not None and type(error).__name__ != "WebSocketDisconnect":
            raise error
