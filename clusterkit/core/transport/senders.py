"""The line of senders that wait for room in a full outbox or mailbox, first come, first served."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Container
from enum import Enum


class Room(Enum):
    """The result of waiting for room."""

    TAKEN = "taken"  # the message is queued
    FULL = "full"  # there was no room until the deadline
    CHANGED = "changed"  # the link went down or is closing, or the receiver is full: the sender must check again


class Senders[T]:
    """The waiting senders of one queue, each with its message."""

    def __init__(self) -> None:
        self.waiting: OrderedDict[asyncio.Future[Room], T] = OrderedDict()  # in order of arrival

    def __len__(self) -> int:
        return len(self.waiting)

    async def wait(self, message: T, deadline: float) -> Room:
        """Wait until the message is queued, or until ``deadline``."""
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Room] = loop.create_future()
        self.waiting[answer] = message
        timer = loop.call_at(deadline, _give_up, answer)
        try:
            return await answer
        finally:
            timer.cancel()
            self.waiting.pop(answer, None)

    def let_in(self, put: Callable[[T], bool]) -> None:
        """Pass the messages of the waiting senders to ``put``, oldest first, until ``put`` refuses a message."""
        while self.waiting:
            answer = next(iter(self.waiting))
            if not answer.done():
                if not put(self.waiting[answer]):
                    return
                answer.set_result(Room.TAKEN)
            del self.waiting[answer]

    def recall(self, messages: Container[T]) -> None:
        """Wake the senders of these messages with `Room.CHANGED`. The others keep their places."""
        for answer, message in self.waiting.items():
            if message in messages and not answer.done():
                answer.set_result(Room.CHANGED)

    def turn_away(self) -> None:
        """Wake all senders with `Room.CHANGED`."""
        waiting, self.waiting = self.waiting, OrderedDict()
        for answer in waiting:
            if not answer.done():
                answer.set_result(Room.CHANGED)


def _give_up(answer: asyncio.Future[Room]) -> None:
    if not answer.done():
        answer.set_result(Room.FULL)
