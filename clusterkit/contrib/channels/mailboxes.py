"""The unread messages of the channels in this process. Any thread may add to them, and any event loop may wait for them.

A reader is only woken, and then takes the message itself, so a cancelled reader loses nothing.
"""

import asyncio
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable

from clusterkit.core.kernel.mailbox import Arrival
from clusterkit.runtime import machine_time
from clusterkit.sync.loop import wake


class _Mailbox:
    """The messages of one channel. It is kept while empty, because creating one per message would slow large groups."""

    __slots__ = ("messages", "readers")

    def __init__(self) -> None:
        self.messages: deque[tuple[float, bytes]] = deque()  # with their deadlines
        self.readers: list[tuple[asyncio.AbstractEventLoop, Arrival]] = []

    def drop_expired(self, now: float) -> None:
        while self.messages and self.messages[0][0] <= now:
            self.messages.popleft()

    def take(self) -> bytes | None:
        while self.messages:
            deadline, data = self.messages.popleft()
            if deadline > machine_time():
                return data
        return None


class Mailboxes:
    """Packed messages by channel. They expire after ``expiry`` seconds."""

    def __init__(self, expiry: float, capacity_of: Callable[[str], int]) -> None:
        self._expiry = expiry
        self._capacity_of = capacity_of
        self._lock = threading.Lock()
        self._boxes: defaultdict[str, _Mailbox] = defaultdict(_Mailbox)

    def __contains__(self, channel: str) -> bool:
        return (box := self._boxes.get(channel)) is not None and bool(box.messages)

    def put(self, channels: Iterable[str], data: bytes, *, force: bool = False) -> int:
        """Add a message to channels, and return how many of them were full. ``force`` ignores the capacity."""
        now, full = machine_time(), 0
        entry = now + self._expiry, data
        woken: defaultdict[asyncio.AbstractEventLoop, list[Arrival]] = defaultdict(list)
        with self._lock:
            for channel in channels:
                if (box := self._boxes[channel]).messages and not force:
                    box.drop_expired(now)
                    if len(box.messages) >= self._capacity_of(channel):
                        full += 1
                        continue
                box.messages.append(entry)
                while box.readers:
                    loop, reader = box.readers.pop(0)
                    woken[loop].append(reader)
        for loop, readers in woken.items():  # one system call for all consumers of a loop
            wake(loop, readers)
        return full

    def take(self, channel: str) -> bytes | None:
        """Remove and return the oldest message of a channel, if it has one."""
        with self._lock:
            return self._boxes[channel].take()

    async def receive(self, channel: str) -> bytes:
        """Wait for a message of a channel, and remove it."""
        while True:
            with self._lock:
                if (box := self._boxes[channel]).messages and (data := box.take()) is not None:
                    return data
                box.readers.append((loop := asyncio.get_running_loop(), reader := Arrival(loop)))
            try:
                await reader
            except asyncio.CancelledError:
                with self._lock:
                    box.readers = [entry for entry in box.readers if entry[1] is not reader]
                raise

    def drop_expired(self) -> None:
        """Free the expired messages, and the channels that nobody uses any more."""
        with self._lock:
            for channel, box in list(self._boxes.items()):
                box.drop_expired(machine_time())
                if not (box.messages or box.readers):
                    del self._boxes[channel]

    def clear(self) -> None:
        """Drop all messages. Readers keep waiting."""
        with self._lock:
            for box in self._boxes.values():
                box.messages.clear()
