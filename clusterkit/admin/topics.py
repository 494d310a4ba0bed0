"""List the topics of a node with their subscribers.

Rule: the cost of an answer does not grow with the number of topics: it has at most `MOST_TOPICS` of them, and half of
the size of a message. The total is counted without looking at them.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from clusterkit.topics.topics import Topics
from clusterkit.wire.payload import encode

MOST_TOPICS = 1_000
MOST_SUBSCRIBERS = 100
"""The maximum of one topic in an answer."""


def describe_topics(topics: Topics, message_limit: int, topic: str | None = None) -> dict[str, Any]:
    """Describe the topics and patterns with subscribers; with ``topic`` only those whose subscribers get its messages.

    A topic with more subscribers than fit has only their count.
    """
    rows: list[dict[str, Any]] = []
    room = message_limit // 2
    for name in islice(topics.interest.names(topic), MOST_TOPICS):
        row = _describe_topic(topics, name)
        if (size := len(encode(row))) > room:
            if rows:
                break
            row["subscribers"] = []
        room -= size
        rows.append(row)
    return {
        "used": topics.is_used,
        "total": len(topics.interest),
        "topics": rows,
        "counters": dict(topics.counters),
        "outbox": sum(topics.outboxes().values()),
    }


def _describe_topic(topics: Topics, name: str) -> dict[str, Any]:
    """Describe one topic. ``unread`` and ``missed`` messages are known only of this node's own subscribers.

    A subscriber has the same ``number`` in the answers of all nodes.
    """
    nodes = {node: names for node, names in topics.interest.nodes_of(name).items() if not topics.is_down(node)}
    here = topics.read_here(name)
    subscribers = []
    for node, number, called in islice(_each(nodes), MOST_SUBSCRIBERS):
        own = here.get(number) if node == topics.node_name else None
        counts = (None, None) if own is None else (own.unread, own.missed)
        who = {"name": called, "node": node, "number": number}
        subscribers.append(who | dict(zip(("unread", "missed"), counts, strict=True)))
    return {"topic": name, "count": sum(map(len, nodes.values())), "subscribers": subscribers}


def _each(nodes: Mapping[str, Mapping[int, str | None]]) -> Iterator[tuple[str, int, str | None]]:
    return ((node, number, name) for node in sorted(nodes) for number, name in nodes[node].items())
