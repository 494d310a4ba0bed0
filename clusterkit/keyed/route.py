"""The way from this node to the actor of one key, and the queue of messages that cannot take it yet.

Each message has a *ticket*, its place in the order of sending. When a run refuses a message, the route closes. Later
messages wait, and refused ones return to their places among them. When the old run has answered or refused all that it
got, the first in the queue finds the new run, and all are sent in the order of their tickets.
"""

import asyncio
from bisect import insort

from clusterkit.kernel.address import Address
from clusterkit.runtime import until


class Route:
    """The run that messages for a key go to, and those of them that are under way or wait."""

    __slots__ = ("_sleepers", "address", "in_flight", "queue")

    def __init__(self) -> None:
        self.address: Address | None = None
        self.in_flight = 0
        self.queue: list[int] = []  # tickets, in order
        self._sleepers: dict[int, asyncio.Future[None]] = {}

    @property
    def is_unused(self) -> bool:
        """Whether no message is under way or waits."""
        return not (self.in_flight or self.queue)

    def close(self) -> None:
        """Send nothing to the current run any more."""
        self.address = None

    def enqueue(self, ticket: int) -> None:
        """Give a message its place in the queue."""
        insort(self.queue, ticket)

    def dequeue(self, ticket: int) -> None:
        """Take a message out of the queue."""
        self.queue.remove(ticket)
        self.advance()

    async def wait(self, ticket: int, deadline: float) -> None:
        """Wait until a message is the first, and may be sent or may look for the new run. Raises `TimeoutError`."""
        while self.queue[0] != ticket or (self.address is None and self.in_flight):
            woken = self._sleepers[ticket] = asyncio.get_running_loop().create_future()
            try:
                await until(deadline, woken)
            finally:
                self._sleepers.pop(ticket, None)

    def advance(self) -> None:
        """Wake the messages that may go on: all if the route is open, else the first."""
        for ticket in sorted(self._sleepers) if self.address is not None else self.queue[:1]:
            if (woken := self._sleepers.pop(ticket, None)) is not None and not woken.done():
                woken.set_result(None)
