"""Names of topics, and patterns of them.

A pattern has at least one ``*``, which stands for any characters, none included; all others stand for themselves.
"""

from clusterkit.errors import ConfigError, UsageError

MAX_NAME = 1_024  # bytes


def check_topic(name: str) -> str:
    """Return the name of a topic, or raise `ConfigError`.

    >>> check_topic("room:42")
    'room:42'
    """
    if not isinstance(name, str):
        raise ConfigError(f"a topic is named by a str, not {type(name).__name__}: {name!r}")
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        raise ConfigError(f"topic name {name!r} is not valid Unicode text") from None
    if not 1 <= size <= MAX_NAME:
        raise ConfigError(f"a topic name has 1 to {MAX_NAME:,} bytes, not {size:,}: {name[:40]!r}")
    return name


def check_subscriber(name: str | None) -> str | None:
    """Return the name of a subscriber, which other nodes get to know, or raise `UsageError`.

    >>> check_subscriber("ada"), check_subscriber(None)
    ('ada', None)
    """
    if name is None:
        return None
    if not isinstance(name, str):
        raise UsageError(f"name is {name!r}: a subscriber is named by a str")
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        raise UsageError(f"the name of subscriber {name!r} is not valid Unicode text") from None
    if size > MAX_NAME:
        raise UsageError(f"the name of a subscriber has at most {MAX_NAME:,} bytes, not {size:,}: {name[:40]!r}")
    return name


def is_pattern(name: str) -> bool:
    """Whether a name stands for many topics.

    >>> is_pattern("room:*"), is_pattern("room:42")
    (True, False)
    """
    return "*" in name


def matches(pattern: str, topic: str) -> bool:
    """Whether a pattern stands for a topic. O(length of both) for one ``*``, and never exponential.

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
