"""The user's health check, called periodically."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from inspect import isawaitable

logger = logging.getLogger("clusterkit.ring")

Check = Callable[[], bool | Awaitable[bool]]


async def watch_health(check: Check, interval: float, callback: Callable[[bool], None]) -> None:
    """Call ``check`` every ``interval`` seconds, and ``callback`` when its answer changes.

    If the check raises, or takes longer than ``interval``, the answer is no.
    """
    before: bool | None = None
    while True:
        try:
            async with asyncio.timeout(interval):
                answer = check()
                ready = bool(await answer if isawaitable(answer) else answer)
        except Exception as error:  # noqa: BLE001 - the user's own code: whatever it raises says no
            ready = False
            if before is not False:
                logger.warning("the health check failed: %r", error)
        if ready != before:
            before = ready
            callback(ready)
        await asyncio.sleep(interval)
