"""Events and their listeners: callbacks for one type of event, and streams for ``async for``.

Each source of events (the node, its ring, its service registry) has one `Listeners`:

    listeners = Listeners((MemberUp, MemberDown), logger)
    stop = listeners.on(MemberUp, callback)
    stream = listeners.stream(LatestEvents(1_000))
    listeners.notify(MemberUp(member))

Callbacks follow the rules of `clusterkit.kernel.callbacks`. A stream has a bounded queue, and ends with its source.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Generic, Self, TypeVar

from clusterkit.core.event_queue import EventQueue, Lagged, LatestEvents
from clusterkit.core.foreign_errors import printable
from clusterkit.errors import UsageError
from clusterkit.kernel.callbacks import Callbacks, CallbackTasks

E = TypeVar("E")
K = TypeVar("K")


class EventStream(Generic[E]):
    """A stream of events in order: ``async for event in ring.events()``.

    It ends when the node closes, or with `aclose`. A reader that is too slow gets a `Lagged`, which says how many
    events are missing. Read it from one task only.
    """

    def __init__(self, queue: EventQueue[E], closed: Callable[["EventStream[E]"], object]) -> None:
        self._queue = queue
        self._on_close = closed
        self._readable = asyncio.Event()
        self._closed = False

    def put(self, event: E) -> None:
        """Add an event."""
        self._queue.put(event)
        self._readable.set()

    def wake(self) -> None:
        """Let the reader look again: its queue was filled directly."""
        self._readable.set()

    def close(self) -> None:
        """End the stream after the events that are in its queue."""
        self._closed = True
        self._readable.set()

    async def aclose(self) -> None:
        """End the stream now and drop unread events. May be called twice."""
        self._queue = LatestEvents(1)
        self.close()
        self._on_close(self)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> E | Lagged:
        while (event := self._queue.take()) is None:
            if self._closed:
                raise StopAsyncIteration
            self._readable.clear()
            await self._readable.wait()
        return event


class Listeners(Generic[E]):
    """The callbacks and streams of one source, which reports events of the types ``kinds``.

    Errors of callbacks go to ``logger``. ``tasks`` owns the async callbacks.
    """

    def __init__(self, kinds: Iterable[type[E]], logger: logging.Logger, tasks: CallbackTasks | None = None) -> None:
        self._kinds = tuple(kinds)
        self._logger = logger
        self.callbacks: Callbacks[type] = Callbacks(tasks or CallbackTasks())
        self._streams: dict[EventStream[E], Callable[[E], bool] | None] = {}
        self._closed = False

    def on(self, kind: type[K], callback: Callable[[K], object]) -> Callable[[], None]:
        """Call ``callback`` with each event of a type, and return a function that stops it.

        Raises `UsageError` for a type that this source does not report, and if ``callback`` is not callable.
        """
        if kind not in self._kinds:
            known = ", ".join(each.__name__ for each in self._kinds)
            raise UsageError(f"unknown event {kind!r}; the events are {known}")

        def failed(error: BaseException) -> None:
            self._logger.error("a listener to %s failed", kind.__name__, exc_info=printable(error))

        return self.callbacks.add(kind, callback, failed)

    def stream(self, queue: EventQueue[E], wanted: Callable[[E], bool] | None = None) -> EventStream[E]:
        """Return a stream of all events from now on, or of those for which ``wanted`` returns True."""
        stream = EventStream(queue, lambda each: self._streams.pop(each, None))
        if self._closed:
            stream.close()
        else:
            self._streams[stream] = wanted
        return stream

    def wants(self, kind: type) -> bool:
        """Return whether anyone listens to a type of event."""
        return bool(self._streams) or kind in self.callbacks

    def notify(self, *events: E) -> None:
        """Pass events to all streams and to the callbacks for their types.

        Events that happened at once belong in one call: a listener that is added by a callback gets none of them.
        """
        for event in events:
            for stream, wanted in self._streams.items():
                if wanted is None or wanted(event):
                    stream.put(event)
            self.callbacks.put(type(event), event)
        self.callbacks.run()

    def close(self) -> None:
        """End all streams, also those that are opened later. Callbacks stay."""
        self._closed = True
        for stream in self._streams:
            stream.close()
        self._streams.clear()
