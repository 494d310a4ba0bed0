"""Connections that are not authenticated yet, by source address.

When there are too many, the oldest connection of the busiest source is closed. During a flood this happens for every
new connection, so all operations are O(1).
"""

import asyncio

from clusterkit.transport.base import Stream


class Unproven:
    """The unauthenticated connections, each with the task that serves it."""

    def __init__(self) -> None:
        self._held: dict[str, dict[Stream, asyncio.Task[None]]] = {}  # by source, oldest first
        self._source: dict[Stream, str] = {}
        self._holders: dict[int, dict[str, None]] = {}  # sources, by their number of connections
        self._max_count = 0

    def __len__(self) -> int:
        return len(self._source)

    def add(self, stream: Stream, source: str, task: "asyncio.Task[None]") -> None:
        """Add an accepted connection."""
        held = self._held.setdefault(source, {})
        held[stream] = task
        self._source[stream] = source
        self._recount(source, len(held) - 1, len(held))

    def discard(self, stream: Stream) -> None:
        """Remove a connection that has authenticated or closed. May be called more than once."""
        source = self._source.pop(stream, None)
        if source is not None:
            held = self._held[source]
            del held[stream]
            if not held:
                del self._held[source]
            self._recount(source, len(held) + 1, len(held))

    def _recount(self, source: str, was: int, now: int) -> None:
        if was:
            del self._holders[was][source]
            if not self._holders[was]:
                del self._holders[was]
        if now:
            self._holders.setdefault(now, {})[source] = None
        if now > self._max_count or self._max_count not in self._holders:
            self._max_count = now

    def evict(self) -> None:
        """Close the oldest connection of the busiest source. There must be at least one connection."""
        source = next(iter(self._holders[self._max_count]))
        stream, task = next(iter(self._held[source].items()))
        self.discard(stream)
        task.cancel()
        stream.abort()

    def abort(self) -> None:
        """Close all connections. The owner cancels their tasks."""
        for stream in self._source:
            stream.abort()
