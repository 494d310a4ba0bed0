"""List the topics that a node knows, with their subscribers.

The cost of a reply does not grow with the number of topics. It contains at most `MAX_TOPICS` of them and fills at most
half a message, and the total is known without visiting them.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from clusterkit.topics.topics import Topics
from clusterkit.wire.payload import encode

MAX_TOPICS = 1_000
MAX_SUBSCRIBERS = 100
"""The maximum number of subscribers listed for one topic."""


def describe_topics(topics: Topics, message_limit: int, topic: str | None = None) -> dict[str, Any]:
    """Describe the topics and patterns that have subscribers. With ``topic``, describe only those that match it.

    If a topic's subscribers do not fit into the reply, only their count is given.
    """
    rows: list[dict[str, Any]] = []
    room = message_limit // 2
    for name in islice(topics.interest.names(topic), MAX_TOPICS):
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
    """Describe one topic. The ``unread`` and ``missed`` counts are known only for this node's own subscribers.

    A subscriber has the same ``number`` in the replies of all nodes.
    """
    nodes = {node: names for node, names in topics.interest.nodes_of(name).items() if not topics.is_down(node)}
    here = topics.read_here(name)
    subscribers = []
    for node, number, called in islice(_subscribers(nodes), MAX_SUBSCRIBERS):
        own = here.get(number) if node == topics.node_name else None
        counts = (None, None) if own is None else (own.unread, own.missed)
        who = {"name": called, "node": node, "number": number}
        subscribers.append(who | dict(zip(("unread", "missed"), counts, strict=True)))
    return {"topic": name, "count": sum(map(len, nodes.values())), "subscribers": subscribers}


def _subscribers(nodes: Mapping[str, Mapping[int, str | None]]) -> Iterator[tuple[str, int, str | None]]:
    return ((node, number, name) for node in sorted(nodes) for number, name in nodes[node].items())
