"""The subscribers of all topics in the cluster, as one node knows them.

A subscriber has a number on its node, and may have a name and a packed ``meta``. It subscribes to a topic or to
a pattern.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from clusterkit.base.added_fields import with_added_fields
from clusterkit.services.topics.names import Patterns, is_pattern, matches

_MAX_ROUTES = 65_536  # topics whose nodes are cached while there are patterns

_Names = dict[int, str | None]  # of subscribers, by their number on their node


@with_added_fields
@dataclass(frozen=True, slots=True)
class Subscriber:
    """One subscriber of a topic: the name that it gave itself or None, and the name of its node."""

    name: str | None
    node: str
    meta: Any = field(default=None, compare=False, repr=False, kw_only=True)
    """The ``meta`` that was passed to `Topic.subscribe`. It is ignored by ``==``, `hash` and `repr`."""


class Entry(NamedTuple):
    """A subscriber as the members exchange it."""

    node: str
    number: int
    name: str | None = None
    meta: bytes | None = None


class Interest:
    """The subscribers of each topic and pattern, by node.

    >>> interest = Interest()
    >>> interest.add("a", "room:1", 1, "ada")
    >>> interest.add("b", "room:*", 1, None)
    >>> interest.nodes("room:1"), interest.nodes("hall")
    (('a', 'b'), ())
    >>> interest.remove("a", "room:1", 1)
    >>> list(interest.subscribers("room:1"))
    [Subscriber(name=None, node='b')]
    """

    def __init__(self) -> None:
        self._topics: defaultdict[str, dict[str, _Names]] = defaultdict(dict)
        self._patterns: defaultdict[str, dict[str, _Names]] = defaultdict(dict)
        self._index = Patterns()  # the keys of `_patterns`
        self._wanted: defaultdict[str, set[str]] = defaultdict(set)  # topics and patterns, by node
        self._routes: dict[str, tuple[str, ...]] = {}
        self._metas: defaultdict[str, dict[int, bytes]] = defaultdict(dict)  # by node and number
        self.on_change: Callable[[str, Entry, bool], object] = lambda _topic, _entry, _subscribes: None
        """Called by `add` and `remove`, but not by `forget`."""

    def _table(self, topic: str) -> defaultdict[str, dict[str, _Names]]:
        return self._patterns if is_pattern(topic) else self._topics

    def _changed(self, topic: str) -> None:
        if is_pattern(topic):
            self._routes.clear()
            if topic in self._patterns:
                self._index.add(topic)
            else:
                self._index.remove(topic)
        else:
            self._routes.pop(topic, None)

    def add(self, node: str, topic: str, number: int, name: str | None, meta: bytes | None = None) -> None:
        """Add a subscriber."""
        names = self._table(topic)[topic].setdefault(node, {})
        names[number] = name
        if meta is not None:
            self._metas[node][number] = meta
        self.on_change(topic, Entry(node, number, name, meta), True)
        if len(names) == 1:
            self._wanted[node].add(topic)
            self._changed(topic)

    def remove(self, node: str, topic: str, number: int) -> None:
        """Remove a subscriber, if it exists."""
        self._metas.get(node, {}).pop(number, None)
        self.on_change(topic, Entry(node, number), False)
        names = self.nodes_of(topic).get(node, {})
        if names.keys() == {number}:
            self._remove_node(node, topic)
            self._wanted[node].discard(topic)
        names.pop(number, None)

    def _remove_node(self, node: str, topic: str) -> None:
        table = self._table(topic)
        del table[topic][node]
        if not table[topic]:
            del table[topic]
        self._changed(topic)

    def forget(self, node: str) -> None:
        """Remove all subscribers of a node. O(their topics)."""
        self._metas.pop(node, None)
        for topic in self._wanted.pop(node, ()):
            self._remove_node(node, topic)

    def nodes(self, topic: str) -> tuple[str, ...]:
        """Return the names of the nodes with a subscriber of a topic, directly or by a pattern."""
        if (route := self._routes.get(topic)) is not None:
            return route
        if not self._patterns:
            return tuple(self._topics[topic]) if topic in self._topics else ()
        found = dict.fromkeys(self._topics.get(topic, ()))
        for pattern in self._index.candidates(topic):
            if not found.keys() >= (nodes := self._patterns[pattern]).keys() and matches(pattern, topic):
                found |= dict.fromkeys(nodes)
        if len(self._routes) >= _MAX_ROUTES:
            self._routes.clear()
        route = self._routes[topic] = tuple(found)
        return route

    def _subscribed_to(self, topic: str) -> list[dict[str, _Names]]:
        """Return the subscribers of ``topic`` and of each pattern that matches it, as one table for each.

        If ``topic`` is itself a pattern, return only the subscribers of exactly that pattern.
        """
        tables = [self._table(topic).get(topic, {})]
        if not is_pattern(topic):
            tables += [self._patterns[pattern] for pattern in self._index.matching(topic)]
        return tables

    def subscribers(self, topic: str, unpack: Callable[[bytes], Any] = bytes) -> Iterator[Subscriber]:
        """Iterate over the subscribers of a topic as programs see them. ``unpack`` returns the value of a ``meta``."""
        for nodes in self._subscribed_to(topic):
            for node, names in nodes.items():
                metas = self._metas.get(node, {})
                for number, name in names.items():
                    yield Subscriber(name, node, meta=unpack(metas[number]) if number in metas else None)

    def entries(self, topic: str, only: str | None = None) -> Iterator[Entry]:
        """Iterate over the subscribers of a topic on all nodes, or on the node named ``only`` if that is given."""
        for nodes in self._subscribed_to(topic):
            for node in nodes if only is None else nodes.keys() & {only}:
                for number, name in nodes[node].items():
                    yield Entry(node, number, name, self.meta_of(node, number))

    def meta_of(self, node: str, number: int) -> bytes | None:
        """Return the packed ``meta`` of a subscriber."""
        return self._metas.get(node, {}).get(number)

    def names(self, topic: str | None = None) -> Iterator[str]:
        """Iterate over the topics and patterns with subscribers, or only over the ones that match ``topic``.

        >>> interest = Interest()
        >>> _ = [interest.add("a", topic, 1, None) for topic in ("room:1", "hall", "room:*")]
        >>> list(interest.names()), list(interest.names("room:2")), list(interest.names("room:*"))
        (['room:1', 'hall', 'room:*'], ['room:*'], ['room:*'])
        """
        if topic is None:
            yield from self._topics
            yield from self._patterns
            return
        if topic in self._table(topic):
            yield topic
        if not is_pattern(topic):
            yield from self._index.matching(topic)

    def nodes_of(self, name: str) -> dict[str, _Names]:
        """Return the subscribers of exactly this topic or pattern, as ``{node: {number: name}}``."""
        return self._table(name).get(name, {})

    def all_nodes(self) -> list[str]:
        """List the nodes that have any subscriber."""
        return [node for node, topics in self._wanted.items() if topics]

    def of(self, node: str) -> Iterator[tuple[str, int, str | None]]:
        """Yield the topic or pattern, the number and the name of each subscriber on ``node``."""
        for topic in self._wanted.get(node, ()):
            for number, name in self._table(topic)[topic][node].items():
                yield topic, number, name

    def __len__(self) -> int:
        """Count the topics and patterns that have subscribers."""
        return len(self._topics) + len(self._patterns)
