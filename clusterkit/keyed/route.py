"""The route from this node to the actor of one key, and the queue of messages that cannot be sent yet.

Each message has a *ticket*, which is its position in the order of sending. When an activation refuses a message, the
route closes. Later messages wait, and refused messages return to their positions in the queue. Once the old activation
has answered or refused everything that it received, the first message in the queue finds the new activation, and all
are sent in ticket order.
"""

import asyncio
from bisect import insort

from clusterkit.kernel.address import Address
from clusterkit.runtime import until


class Route:
    """The activation that a key's messages go to, and the messages that are in flight or waiting."""

    __slots__ = ("_sleepers", "address", "in_flight", "queue")

    def __init__(self) -> None:
        self.address: Address | None = None
        self.in_flight = 0
        self.queue: list[int] = []  # tickets, in order
        self._sleepers: dict[int, asyncio.Future[None]] = {}

    @property
    def is_unused(self) -> bool:
        """Whether no message is in flight or waiting."""
        return not (self.in_flight or self.queue)

    def close(self) -> None:
        """Stop sending to the current activation."""
        self.address = None

    def enqueue(self, ticket: int) -> None:
        """Give a message its place in the queue."""
        insort(self.queue, ticket)

    def dequeue(self, ticket: int) -> None:
        """Take a message out of the queue."""
        self.queue.remove(ticket)
        self.advance()

    async def wait(self, ticket: int, deadline: float) -> None:
        """Wait until a message is first, and may be sent or may look for the new activation. Raises `TimeoutError`."""
        while self.queue[0] != ticket or (self.address is None and self.in_flight):
            woken = self._sleepers[ticket] = asyncio.get_running_loop().create_future()
            try:
                await until(deadline, woken)
            finally:
                self._sleepers.pop(ticket, None)

    def advance(self) -> None:
        """Wake the messages that may proceed: all of them if the route is open, and otherwise the first."""
        for ticket in sorted(self._sleepers) if self.address is not None else self.queue[:1]:
            if (woken := self._sleepers.pop(ticket, None)) is not None and not woken.done():
                woken.set_result(None)
