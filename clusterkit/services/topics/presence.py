"""`Presence`: the subscribers of a topic, and then their joins and leaves. ``topic.presence()`` returns one.

A node or a client fills a `PresenceFeed`, and never refers to the `Presence` that reads it. So a program that leaves
``async for event in topic.presence()`` drops the last reference to the `Presence`, which ends the feed.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, Self

from clusterkit.base.contexts import contextmanager
from clusterkit.base.event_queue import Lagged
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import note_listening
from clusterkit.core.values.payload import PayloadError, decode, decode_plain, encode
from clusterkit.core.values.records import serving
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import MessageTooLarge, UsageError
from clusterkit.services.topics.interest import Subscriber
from clusterkit.services.topics.presence_queue import PresenceChange, PresenceQueue
from clusterkit.services.topics.subscription import LATE_PAUSE, refuse_endless_loop

MAX_META = 1_024  # bytes


@dataclass(frozen=True, slots=True)
class Joined:
    """A subscriber of a topic is present. ``connections`` counts the subscribers with its name, including this one."""

    subscriber: Subscriber
    connections: int
    id: str
    """Identifies the subscription in the whole cluster. Its `Left` has the same id."""


@dataclass(frozen=True, slots=True)
class Left:
    """A subscriber of a topic has gone. ``connections`` counts the subscribers with its name that remain."""

    subscriber: Subscriber
    connections: int
    id: str
    """The id of its `Joined`."""


def pack_meta(meta: Any) -> bytes | None:
    """Pack the ``meta`` of a subscriber. Raises `UnsupportedPayload` and `MessageTooLarge`."""
    return None if meta is None else check_meta(encode(meta, "meta", UNTYPED.result, maximum=MAX_META))


def check_meta(packed: bytes) -> bytes:
    """Return a packed ``meta``, or raise `MessageTooLarge`."""
    if len(packed) > MAX_META:
        raise MessageTooLarge(
            f"meta has {len(packed):,} bytes when packed, and the maximum is {MAX_META:,}, because every member keeps"
            " it: put the value into a store, and pass its key"
        )
    return packed


def unpack_meta(packed: bytes | None, kernel: Kernel) -> Any:
    """Unpack a ``meta``. If it does not fit this process's classes, return plain data, or None if that fails too."""
    if packed is not None:
        with suppress(PayloadError):
            return decode(packed, "meta", UNTYPED.result, kernel)
        with suppress(PayloadError):
            return serving(decode_plain, packed)  # an event stream could not tell its excluded fields later
    return None


class PresenceFeed:
    """The end of a `Presence` that a node or a client fills."""

    def __init__(self, topic: str, limit: int) -> None:
        self.topic = topic
        self.queue = PresenceQueue(limit)
        self.has_ended = False
        self.error: Exception | None = None
        """The error that has ended the feed. It stays None if the reader, the node or the client was closed."""
        self.on_end: Callable[[], object] = lambda: None
        self._waiter: Callable[[], object] | None = None

    def put(self, change: PresenceChange) -> None:
        """Add a change."""
        self.queue.put(change)
        self.wake()

    def end(self, error: Exception | None = None) -> None:
        """Add no more changes. The queued ones can still be read."""
        if not self.has_ended:
            self.has_ended, self.error = True, error
            self.on_end()
            self.wake()

    async def next(self) -> PresenceChange | Lagged | None:
        """Wait for the next change, and return None at the end. Raises `UsageError` if another task is waiting."""
        while (change := self.queue.take()) is None and not self.has_ended:
            note_listening()
            news = asyncio.Event()
            with self.waking(news.set):
                await news.wait()
        return change

    @contextmanager
    def waking(self, callback: Callable[[], object]) -> Iterator[None]:
        """Call ``callback`` whenever there is news during the block."""
        if self._waiter is not None:
            raise UsageError(f"another task is reading this presence of {self.topic!r}: call presence() in each task")
        self._waiter = callback
        try:
            yield
        finally:
            self._waiter = None

    def wake(self) -> None:
        """Tell the waiting reader that there is news."""
        if self._waiter is not None:
            self._waiter()


class Presence:
    """The subscribers of a topic, and then their joins and leaves: ``async for event in topic.presence()``.

    The events are `Joined`, `Left` and, for a slow reader, `Lagged`. The iteration ends when the node closes. It uses
    no more resources after `aclose`, at the end of an ``async with`` block, or once the program has dropped it.

    The events of one id alternate, beginning with `Joined`. The subscribers of a pattern are present in each topic that
    it matches, and the presence of a pattern has only the subscribers of exactly that pattern. A reader whose classes
    do not fit a ``meta`` gets plain dicts and lists. A subscriber that has left during a network split may reappear for
    a moment afterwards, until its node has reported that.

    On a member, following costs no network traffic. A client follows through its member, gets no events while it
    reaches none, and gets only the differences after a fail-over. A subscribing client that loses its member causes a
    `Left`, and a `Joined` with a new id on the next member, in either order.
    """

    def __init__(self, feed: PresenceFeed, kernel: Kernel, begin: Callable[[], Awaitable[None]] | None = None) -> None:
        self.feed = feed
        """Not part of the public interface."""
        self._kernel = kernel
        self._begin = begin
        self._context = copy_context()
        self._connections: Counter[str | None] = Counter()  # by name, as the reader knows them
        self._is_closed = False
        self._is_late = feed.has_ended  # its node was closing already

    def __repr__(self) -> str:
        return f"<Presence of {self.feed.topic!r}>"

    def __del__(self) -> None:
        if not self.feed.has_ended:
            with suppress(RuntimeError):  # the loop is closed
                self._kernel.loop.call_soon_threadsafe(self.feed.end, context=self._context)

    async def __aenter__(self) -> Self:
        """Start following the subscribers, unless that has started already.

        On a client, this sends a request to the client's member, and may raise a `CallError`.
        """
        if not self.feed.has_ended:
            self._kernel.home.check()
            begin, self._begin = self._begin, None
            if begin is not None:
                try:
                    await begin()
                except BaseException:
                    self._begin = begin  # the next read tries again
                    raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """End the iteration now, and drop the unread events."""
        self._is_closed = True
        self.feed.end()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Joined | Left | Lagged:
        await self.__aenter__()
        change = None if self._is_closed else await self.feed.next()
        if change is not None:
            return self._event_of(change)
        if self.feed.error is not None:
            raise self.feed.error
        if self._is_late:
            refuse_endless_loop(self.feed.topic)
            await asyncio.sleep(LATE_PAUSE)
        raise StopAsyncIteration

    def unread(self) -> Iterator[Joined | Left | Lagged]:
        """Take the events that are already queued. Not part of the public interface."""
        return map(self._event_of, iter(self.feed.queue.take, None))

    def _event_of(self, change: PresenceChange | Lagged) -> Joined | Left | Lagged:
        if isinstance(change, Lagged):
            return change
        self._connections[change.name] += 1 if change.has_joined else -1
        connections = self._connections[change.name]
        if not connections:
            del self._connections[change.name]
        subscriber = Subscriber(change.name, change.node, meta=unpack_meta(change.meta, self._kernel))
        return (Joined if change.has_joined else Left)(subscriber, connections, change.id)
