"""Names of topics, and patterns of them.

A pattern has at least one ``*``, which matches any run of characters, even an empty one. Other characters are literal.
"""

from collections import Counter

from clusterkit.base.text import quoted, utf8_size
from clusterkit.errors import ArgumentError, ConfigError

MAX_NAME = 1_024  # bytes
BACK_END = "clusterkit.contrib"
"""The subscriber name of a back end in a web application's node. Its subscriptions last until that node closes."""


def check_topic(name: str) -> str:
    """Return the name of a topic, or raise `ConfigError`.

    >>> check_topic("room:42")
    'room:42'
    """
    if not isinstance(name, str):
        raise ConfigError(f"a topic name must be a str, not {type(name).__name__}: {quoted(name)}")
    if name.isascii() and 1 <= len(name) <= MAX_NAME:
        return name
    try:
        size = utf8_size(name)
    except UnicodeEncodeError:
        raise ConfigError(f"topic name {quoted(name)} is not valid Unicode text") from None
    if not 1 <= size <= MAX_NAME:
        raise ConfigError(f"a topic name must have 1 to {MAX_NAME:,} bytes, not {size:,}: {name[:40]!r}")
    return name


def check_subscriber(name: str | None) -> str | None:
    """Return the name of a subscriber, which is sent to other nodes, or raise `UsageError`.

    >>> check_subscriber("ada"), check_subscriber(None)
    ('ada', None)
    """
    if name is None:
        return None
    if not isinstance(name, str):
        raise ArgumentError(f"name is {quoted(name)}: a subscriber's name must be a str")
    try:
        size = utf8_size(name)
    except UnicodeEncodeError:
        raise ArgumentError(f"the name of subscriber {quoted(name)} is not valid Unicode text") from None
    if size > MAX_NAME:
        raise ArgumentError(f"a subscriber's name may have at most {MAX_NAME:,} bytes, not {size:,}: {name[:40]!r}")
    return name


def is_pattern(name: str) -> bool:
    """Return whether a name is a pattern.

    >>> is_pattern("room:*"), is_pattern("room:42")
    (True, False)
    """
    return "*" in name


def matches(pattern: str, topic: str) -> bool:
    """Return whether a pattern matches a topic. O(length of both) for one ``*``, and never exponential.

    >>> matches("room:*", "room:42"), matches("*:a:*", "x:a"), matches("a*a", "a")
    (True, False, False)
    """
    first, *inner, last = pattern.split("*")
    if len(topic) < len(first) + len(last) or not (topic.startswith(first) and topic.endswith(last)):
        return False
    at, end = len(first), len(topic) - len(last)
    for part in inner:
        if (found := topic.find(part, at, end)) < 0:
            return False
        at = found + len(part)
    return True


class Patterns:
    """A set of patterns, indexed by the text before their first ``*`` and after their last.

    >>> patterns = Patterns()
    >>> _ = [patterns.add(pattern) for pattern in ("user:1:*", "user:2:*", "*:mail")]
    >>> patterns.matching("user:1:mail")
    ['user:1:*', '*:mail']
    """

    def __init__(self) -> None:
        self._by_ends: dict[tuple[str, str], dict[str, int]] = {}  # each with its place in the order of adding
        self._lengths = Counter[tuple[int, int]]()  # of the keys of `_by_ends`
        self._added = 0

    def add(self, pattern: str) -> None:
        """Add a pattern, unless it is there."""
        first, *_, last = pattern.split("*")
        self._lengths[len(first), len(last)] += (first, last) not in self._by_ends
        self._added += 1
        self._by_ends.setdefault((first, last), {}).setdefault(pattern, self._added)

    def remove(self, pattern: str) -> None:
        """Remove a pattern, which must have been added before."""
        first, *_, last = pattern.split("*")
        del self._by_ends[first, last][pattern]
        if not self._by_ends[first, last]:
            del self._by_ends[first, last]
            self._lengths -= Counter([(len(first), len(last))])

    def candidates(self, topic: str) -> list[str]:
        """List the patterns whose literal prefix and suffix match ``topic``, the oldest pattern first.

        The cost is proportional to the number of different combinations of prefix length and suffix length.
        """
        found: dict[str, int] = {}
        for first, last in self._lengths:
            found |= self._by_ends.get((topic[:first], topic[len(topic) - last :]), {})
        return sorted(found, key=found.__getitem__)

    def matching(self, topic: str) -> list[str]:
        """List the patterns that match a topic, the oldest first."""
        return [pattern for pattern in self.candidates(topic) if matches(pattern, topic)]
