"""Which nodes a published message has reached."""

import asyncio
from dataclasses import dataclass

from clusterkit.topics.timeouts import Timeouts


@dataclass(frozen=True, slots=True)
class Sent:
    """The result of publishing a message: the names of nodes, sorted.

    ``reached``: a subscriber there has it in its queue. ``missed``: the node has subscribers and did not answer in time.
    It gets the message when it can be reached again, or its subscribers a `Lagged`.
    """

    reached: tuple[str, ...]
    missed: tuple[str, ...]


class PendingAnswers:
    """The answers of all nodes to one message, for its publisher."""

    __slots__ = ("_done", "missed", "reached", "waiting")

    def __init__(self) -> None:
        self.reached: list[str] = []
        self.missed: list[str] = []
        self.waiting: set[str] = set()
        """The nodes that have yet to answer."""
        self._done: asyncio.Future[None] | None = None

    def settle(self, node: str, taken: bool | None, /) -> None:
        """Note whether a subscriber on a node has the message; None if that is not known in time. Only once for each."""
        waiting = self.waiting
        if node not in waiting:
            return
        waiting.remove(node)
        if taken:
            self.reached.append(node)
        elif taken is None:
            self.missed.append(node)
        if not waiting:
            self.expire()

    def expire(self) -> None:
        """Let the publisher go on."""
        if self._done is not None and not self._done.done():
            self._done.set_result(None)

    @property
    def sent(self) -> Sent:
        """The result so far. Nodes that have not answered count as missed."""
        return Sent(tuple(sorted(self.reached)), tuple(sorted((*self.missed, *self.waiting))))

    async def wait(self, timeouts: Timeouts, deadline: float) -> Sent:
        """Wait until all nodes have answered, or to ``deadline``."""
        self._done = asyncio.get_running_loop().create_future()
        timeouts.add(self, deadline)
        try:
            await self._done
        finally:
            timeouts.discard(self)
        return self.sent
