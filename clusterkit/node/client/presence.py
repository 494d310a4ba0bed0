"""Presence for a client: its member watches the topic, and sends the subscribers and then the changes.

After a fail-over the next member sends all subscribers again, and the reader gets only the differences.
"""

from collections.abc import Sequence
from typing import Any

from clusterkit.node.client.connector import Connector
from clusterkit.node.client.feed import StreamPoller
from clusterkit.services.topics.presence import PresenceFeed
from clusterkit.services.topics.presence_queue import PresenceChange


class RemotePresence:
    """Fills a feed from a stream of the member. Implements `clusterkit.node.client.feed.Reader`."""

    def __init__(self, connector: Connector, feed: PresenceFeed) -> None:
        self._connector = connector
        self._feed = feed
        self._present: dict[str, PresenceChange] = {}  # as the feed was told
        self._listed: dict[str, PresenceChange] | None = {}  # None once the member's list is complete

    async def begin(self) -> None:
        """Open the stream. Raises the member's error, or a `CallError` if no member answers."""
        poller = StreamPoller(self._connector, "topic.presence", self)
        await poller.open()
        self._feed.on_end = poller.close
        if self._feed.has_ended:
            poller.close()

    def arguments(self) -> Sequence[Any]:
        """Return the arguments with which the stream is opened."""
        return (self._feed.topic,)

    async def deliver(self, items: list[Any]) -> None:
        """Process the next items of the presence stream.

        Each item is a change, a count of merged changes, or None, which marks the end of the list of subscribers.
        """
        for fields in items:
            if fields is None:
                self._catch_up()
            elif isinstance(fields, int):
                self._feed.queue.put_gap(fields)
                self._feed.wake()
            else:
                change = PresenceChange(*fields[: len(PresenceChange._fields)])
                if self._listed is None:
                    self._tell(change)
                else:
                    self._listed[change.id] = change

    def _catch_up(self) -> None:
        listed, self._listed = self._listed or {}, None
        joined = [change for change in listed.values() if change.id not in self._present]
        left = [change.left() for change in self._present.values() if change.id not in listed]
        for change in joined + left:  # joins first, so that a name that has moved never seems to be absent
            self._tell(change)

    def _tell(self, change: PresenceChange) -> None:
        if change.has_joined:
            self._present[change.id] = change
        else:
            del self._present[change.id]
        self._feed.put(change)

    def restarted(self) -> None:
        """Expect the next member to list all subscribers again."""
        self._listed = {}

    def ended(self, error: Exception | None) -> None:
        """End the feed."""
        self._feed.end(error)
