"""`Places`: the queue in which statements wait for a connection.

After an outage, the statement at the head of a long queue is always nearly due. It would be cancelled on the server,
which costs its connection, and the next one would be cancelled while it connects. The queue would never get shorter.

So when a caller gives up at the head of a long queue, those that have waited over half as long stand aside for the
other half. By then they have timed out too, unless they have more time. The rest have half of their time left when
their turn comes.
"""

import asyncio
from math import inf

from clusterkit.runtime import now

_LONG = 16  # waiting statements; the lanes and the upkeep of a node are fewer


class Places:
    """A semaphore that serves callers in order, apart from those that are about to give up."""

    def __init__(self, count: int) -> None:
        self._semaphore = asyncio.Semaphore(count)
        self.release = self._semaphore.release
        self._waiting = 0
        self._aside = (-inf, -inf)  # until when callers stand aside, and before when they must have come for that

    async def acquire(self) -> float:
        """Wait for a place, and return when the wait began."""
        came = now()
        self._waiting += 1
        try:
            await self._semaphore.acquire()
        finally:
            self._waiting -= 1

        until, before = self._aside
        if came < before and now() < until:
            self.release()
            await asyncio.sleep(until - now())
            await self._semaphore.acquire()
        return came

    def note_cancelled(self, came: float) -> None:
        """Note that a caller has given up while it had a place. ``came`` is the result of its `acquire`."""
        if self._waiting > _LONG:
            half = (now() - came) / 2
            self._aside = max(self._aside, (now() + half, came + half))
