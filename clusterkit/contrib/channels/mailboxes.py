"""The unread messages of the channels in this process. Any thread may add to them, and any event loop may wait for them.

A reader is only woken, and then takes the message itself, so a cancelled reader loses nothing.
"""

import asyncio
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress

from clusterkit.runtime import machine_time


class Mailboxes:
    """Packed messages by channel. They expire after ``expiry`` seconds."""

    def __init__(self, expiry: float, capacity_of: Callable[[str], int]) -> None:
        self._expiry = expiry
        self._capacity_of = capacity_of
        self._lock = threading.Lock()
        self._messages: dict[str, deque[tuple[float, bytes]]] = {}  # with their deadlines; never an empty deque
        self._readers: dict[str, list[asyncio.Future[None]]] = {}

    def __contains__(self, channel: str) -> bool:
        return channel in self._messages

    def put(self, channels: Iterable[str], data: bytes, *, force: bool = False) -> int:
        """Add a message to channels, and return how many of them were full. ``force`` ignores the capacity."""
        now, full = machine_time(), 0
        entry = now + self._expiry, data
        woken: defaultdict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]] = defaultdict(list)
        with self._lock:
            for channel in channels:
                if (messages := self._unexpired(channel, now)) is None:
                    self._messages[channel] = deque((entry,))
                elif force or len(messages) < self._capacity_of(channel):
                    messages.append(entry)
                else:
                    full += 1
                for reader in self._readers.pop(channel, ()):
                    woken[reader.get_loop()].append(reader)
        for loop, readers in woken.items():  # one system call for all consumers of a loop
            with suppress(RuntimeError):  # that loop is closed
                loop.call_soon_threadsafe(_wake, readers)
        return full

    def take(self, channel: str) -> bytes | None:
        """Remove and return the oldest message of a channel, if it has one."""
        with self._lock:
            return self._take(channel)

    async def receive(self, channel: str) -> bytes:
        """Wait for a message of a channel, and remove it."""
        while True:
            with self._lock:
                if (data := self._take(channel)) is not None:
                    return data
                reader = asyncio.get_running_loop().create_future()
                self._readers.setdefault(channel, []).append(reader)
            try:
                await reader
            except asyncio.CancelledError:
                self._forget(channel, reader)
                raise

    def _forget(self, channel: str, reader: asyncio.Future[None]) -> None:
        with self._lock:
            if others := [other for other in self._readers.pop(channel, ()) if other is not reader]:
                self._readers[channel] = others

    def _take(self, channel: str) -> bytes | None:
        if (messages := self._unexpired(channel, machine_time())) is None:
            return None
        if len(messages) == 1:
            del self._messages[channel]
        return messages.popleft()[1]

    def _unexpired(self, channel: str, now: float) -> deque[tuple[float, bytes]] | None:
        messages = self._messages.get(channel)
        while messages and messages[0][0] <= now:
            messages.popleft()
            if not messages:
                del self._messages[channel]
        return messages or None

    def drop_expired(self) -> None:
        """Free the expired messages of channels that nobody uses any more."""
        with self._lock:
            for channel in list(self._messages):
                self._unexpired(channel, machine_time())

    def clear(self) -> None:
        """Drop all messages. Readers keep waiting."""
        with self._lock:
            self._messages.clear()


def _wake(readers: list[asyncio.Future[None]]) -> None:
    for reader in readers:
        if not reader.done():
            reader.set_result(None)
