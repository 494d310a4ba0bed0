"""Names of topics, and patterns of them.

A pattern has at least one ``*``, which matches any run of characters, even an empty one. Other characters are literal.
"""

from clusterkit.core.text import quoted, utf8_size
from clusterkit.errors import ArgumentError, ConfigError

MAX_NAME = 1_024  # bytes
BACK_END = "clusterkit.contrib"
"""The name under which a back end subscribes through the node of a web application. It listens until that node closes."""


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
