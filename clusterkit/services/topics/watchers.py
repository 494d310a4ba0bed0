"""Turns the changes of a node's `Interest` and of its peers into joins and leaves, for the topics that are watched.

Each watched topic has the list of subscribers that its readers were told about. An event is a difference from that
list, so the events of one subscription alternate, and a peer that resends its subscribers causes no event.
"""

from dataclasses import dataclass, field
from functools import partial

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.services.topics.interest import Entry, Interest
from clusterkit.services.topics.names import is_pattern, matches
from clusterkit.services.topics.peers import Peers
from clusterkit.services.topics.presence import PresenceFeed
from clusterkit.services.topics.presence_queue import PresenceChange


@dataclass
class _Watched:
    """One watched topic: its readers, and who is present, by node and number."""

    feeds: dict[PresenceFeed, None] = field(default_factory=dict)
    present: dict[str, dict[int, PresenceChange]] = field(default_factory=dict)

    def join(self, number: int, change: PresenceChange) -> None:
        of_node = self.present.setdefault(change.node, {})
        if number not in of_node:
            of_node[number] = change
            self._tell(change)

    def leave(self, node: str, number: int) -> None:
        if number in self.present.get(node, ()):
            self._tell(self.present[node].pop(number).left())
            if not self.present[node]:
                del self.present[node]

    def _tell(self, change: PresenceChange) -> None:
        for feed in self.feeds:
            feed.put(change)


class Watchers:
    """The readers of presence on one node. They cause no network traffic."""

    def __init__(self, kernel: Kernel, interest: Interest, peers: Peers) -> None:
        self._kernel = kernel
        self._interest = interest
        self._peers = peers
        self._topics: dict[str, _Watched] = {}
        self._is_closed = False
        interest.on_change = self._changed
        peers.on_change = self._review

    def add(self, feed: PresenceFeed) -> None:
        """Give a feed the current subscribers of its topic, and from then on the changes."""
        if self._is_closed or feed.has_ended:
            feed.end()
            return
        watched = self._topics.get(feed.topic)
        if watched is None:
            watched = self._topics[feed.topic] = _Watched()
            for entry in self._interest.entries(feed.topic):
                self._join(watched, entry)
        present = [change for of_node in watched.present.values() for change in of_node.values()]
        feed.queue.begin_with(sorted(present, key=lambda change: (change.node, change.name or "")))
        feed.on_end = partial(self._remove, feed)
        watched.feeds[feed] = None
        feed.wake()

    def _remove(self, feed: PresenceFeed) -> None:
        feeds = self._topics[feed.topic].feeds
        del feeds[feed]
        if not feeds:
            del self._topics[feed.topic]

    def _join(self, watched: _Watched, entry: Entry) -> None:
        peer = self._peers.by_name.get(entry.node)
        if peer is None or not peer.is_down:
            run = self._kernel.id if peer is None else peer.node
            identity = f"{run.name}/{run.incarnation:x}/{entry.number}"
            watched.join(entry.number, PresenceChange(identity, entry.name, entry.node, entry.meta))

    def _changed(self, topic: str, entry: Entry, subscribes: bool) -> None:
        """Report that one subscriber of a topic or pattern was added or removed."""
        names = list(self._topics.keys() & {topic})
        if is_pattern(topic):
            names += [name for name in self._topics if not is_pattern(name) and matches(topic, name)]
        for name in names:
            if subscribes:
                self._join(self._topics[name], entry)
            else:
                self._topics[name].leave(entry.node, entry.number)

    def _review(self, node: str) -> None:
        """Report joins and leaves so that the feeds match the subscribers that are now known on ``node``.

        This is needed when that peer has gone, has come back, or has sent its whole list of subscribers.
        """
        for topic, watched in self._topics.items():
            entries = [] if self._peers.is_down(node) else list(self._interest.entries(topic, node))
            for entry in entries:
                self._join(watched, entry)
            for number in sorted(watched.present.get(node, {}).keys() - {entry.number for entry in entries}):
                watched.leave(node, number)

    def close(self) -> None:
        """End all feeds, including any that are added later."""
        self._is_closed = True
        for feed in [feed for watched in self._topics.values() for feed in watched.feeds]:
            feed.end()
