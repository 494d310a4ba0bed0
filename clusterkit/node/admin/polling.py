"""Streams that a node keeps open for clients, which poll them: the watches of stores and the subscriptions of topics.

Both kinds of client use `PolledStream`. The streams of a `clusterkit.connect` client end with its connection (see
`clusterkit.node.client.streams`). An admin client may ask through any member, so `PolledStreams` instead keeps its
streams open for ten seconds between two requests.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, NamedTuple

from clusterkit.errors import ClusterError, NodeDown, UsageError
from clusterkit.runtime import Tasks, entropy, wait_for_event

MAX_WAIT = 4.0
"""The longest time in seconds that one request waits for news."""
_MAX_STREAMS = 100  # of one kind
_IDLE = 10.0  # seconds between two requests


class StreamItem(NamedTuple):
    """One element of a reply to a poll, and its approximate size in bytes.

    ``can_wait`` means that more items will follow soon, so this item alone does not trigger a reply.
    """

    fields: Any
    size: float
    can_wait: bool = False


Items = AsyncGenerator[StreamItem | None]
"""The source of a stream. Its first element is None, which says that the source has begun."""


class PolledStream:
    """Reads a source one batch ahead of the client, until ``task`` is cancelled.

    A batch has at most ``room`` bytes, unless it is a single larger item.
    """

    def __init__(self, items: Items, room: int, tasks: Tasks) -> None:
        self._room = room
        self._batch: list[Any] = []
        self._size = 0.0
        self._error: Exception | None = None
        self._has_begun = False
        self._is_due = False  # whether the batch is worth a reply
        self._progress = asyncio.Event()
        self._taken = asyncio.Event()
        self.task = tasks.spawn(self._read(items), "stream")
        self.task.add_done_callback(lambda _: self._progress.set())

    async def _read(self, items: Items) -> None:
        try:
            async with aclosing(items):
                async for item in items:
                    if item is None:
                        self._has_begun = True
                        self._progress.set()
                        continue
                    while self._batch and self._size + item.size > self._room:
                        self._offer()
                        self._taken.clear()
                        await self._taken.wait()
                    self._batch.append(item.fields)
                    self._size += item.size
                    if not item.can_wait:
                        self._offer()
        except Exception as error:  # noqa: BLE001 - the client raises it
            self._error = error

    def _offer(self) -> None:
        self._is_due = True
        self._progress.set()

    async def begun(self) -> None:
        """Wait until the source has begun. If the source fails first, raise its error; the stream has then ended."""
        try:
            await self._progress.wait()
        except BaseException:
            self.task.cancel()
            raise
        if not self._has_begun and self._error is not None:
            raise self._error

    async def poll(self, wait: float) -> list[Any] | None:
        """Return the next batch, which may be empty after ``wait`` seconds. Return None when the stream has ended."""
        if not self._is_due and not self.task.done():
            self._progress.clear()
            await wait_for_event(self._progress, wait)
        if not self._batch and self.task.done():
            if self._error is not None:
                raise self._error
            return None
        batch, self._batch, self._size, self._is_due = self._batch, [], 0.0, False
        self._taken.set()
        return batch


class PolledStreams:
    """The open streams of one kind, by number.

    ``singular`` and ``plural`` name that kind in error messages. Opening a stream beyond the limit raises ``too_many``.
    """

    def __init__(self, singular: str, plural: str, too_many: type[ClusterError], room: int) -> None:
        self._singular, self._plural, self._too_many = singular, plural, too_many
        self._room = room
        self._streams: dict[int, PolledStream] = {}
        self._expiries: dict[int, asyncio.TimerHandle] = {}  # of the streams that no request is reading
        self._tasks = Tasks(f"{plural} of clients")

    def __contains__(self, number: object) -> bool:
        return isinstance(number, int) and number in self._streams

    async def open(self, items: Items) -> int:
        """Start a stream that reads ``items`` until the client stops polling, and return the stream's number."""
        if len(self._streams) >= _MAX_STREAMS:
            text = f"this node already has {_MAX_STREAMS} {self._plural} open for clients: close one first"
            raise self._too_many(text)
        await (stream := PolledStream(items, self._room, self._tasks)).begun()
        number = int.from_bytes(entropy(6))  # random, so that it differs from the numbers of an earlier incarnation
        self._streams[number] = stream
        self._expire_later(number)
        return number

    async def read(self, number: int, wait: float) -> list[Any]:
        """Return the next items of the stream ``number``, waiting up to ``wait`` seconds for them.

        Raises `UsageError` if another request is reading the same stream.
        """
        if (expiry := self._expiries.pop(number, None)) is None:
            raise UsageError(f"this {self._singular} is already being read: wait for the previous reply")
        expiry.cancel()
        try:
            items = await self._streams[number].poll(wait)
        finally:
            self._expire_later(number)
        if items is None:
            raise NodeDown("this node is closing", reason="leaving")
        return items

    def _expire_later(self, number: int) -> None:
        if number in self._streams:
            self._expiries[number] = asyncio.get_running_loop().call_later(_IDLE, self._close, number)

    def _close(self, number: int) -> None:
        self._streams.pop(number).task.cancel()
        if (expiry := self._expiries.pop(number, None)) is not None:
            expiry.cancel()

    async def aclose(self) -> None:
        """Close all streams."""
        for number in list(self._streams):
            self._close(number)
        await self._tasks.aclose()
