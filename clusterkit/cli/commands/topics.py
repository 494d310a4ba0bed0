"""``clusterkit topics``: the topics that a node knows, and who subscribes to them."""

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from clusterkit.cli.ask.session import answer
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import counted, table

if TYPE_CHECKING:
    from clusterkit.cli.ask.request import NodeSession

_MAX_NODES = 64  # nodes that are asked for their subscribers' counts
_PART = 0.5  # fraction of the remaining time


@click.command()
@click.argument("topic", required=False)
@click.pass_obj
def topics(settings: Settings, topic: str | None) -> None:
    """List the topics and patterns with their subscribers. With TOPIC, list only the subscribers that receive it.

    UNREAD counts the messages waiting for a subscriber, and MISSED counts the ones that it lost. Both are "-" if the
    subscriber's node did not respond or was not asked. At most 64 nodes are asked.
    """

    async def request(session: "NodeSession") -> dict[str, Any]:
        asked = [] if topic is None else [topic]
        found = await session.call("topics", *asked)
        await _add_counts(session, found["topics"], asked)
        return {"node": session.name, **found}

    answer(settings, request, show_topics)


async def _add_counts(session: "NodeSession", found: Sequence[Mapping[str, Any]], asked: Sequence[str]) -> None:
    """Ask the other nodes for the counts of their subscribers."""
    import asyncio

    known = {
        (topic["topic"], subscriber["node"], subscriber["number"]): subscriber
        for topic in found
        for subscriber in topic["subscribers"]
    }
    nodes = sorted({node for _, node, _ in known} - {session.name})[:_MAX_NODES]
    timeout = session.left * _PART
    answers = await asyncio.gather(
        *(session.member(node, "topics", *asked, timeout=timeout) for node in nodes), return_exceptions=True
    )
    for node, answer_of_node in zip(nodes, answers, strict=True):
        if isinstance(answer_of_node, dict):
            for topic in answer_of_node["topics"]:
                for subscriber in topic["subscribers"]:
                    if subscriber["node"] == node and (row := known.get((topic["topic"], node, subscriber["number"]))):
                        row.update(subscriber)


def show_topics(data: Mapping[str, Any]) -> str:
    """Format a line for each subscriber, and the totals of the node.

    >>> ada = {"name": "ada", "node": "chat-1", "unread": 2, "missed": 0}
    >>> counters = {"published": 5, "received": 1, "lost": 0, "lagged": 0}
    >>> rows = [{"topic": "room", "count": 3, "subscribers": [ada]}]
    >>> data = {"node": "chat-1", "used": True, "total": 9, "topics": rows, "counters": counters, "outbox": 4}
    >>> print(show_topics(data))
    TOPIC  SUBSCRIBER  NODE    UNREAD  MISSED
    room   ada         chat-1       2       0
    room   2 more      -            -       -
    1 of 9 topics
    chat-1: 5 messages published, 1 received, 4 waiting for other nodes, 0 lost on the way, 0 lost by slow subscribers
    """
    if not data["used"]:
        return f"{data['node']} uses no topics and knows no subscribers; use -d NAME to ask another member"
    counters, rows = data["counters"], list(_rows(data["topics"]))
    shown = [table(("TOPIC", "SUBSCRIBER", "NODE", "UNREAD", "MISSED"), rows)] if rows else ["no subscribers"]
    if len(data["topics"]) < data["total"]:
        shown.append(f"{len(data['topics'])} of {counted(data['total'], 'topic')}")
    totals = (
        f"{counted(counters['published'], 'message')} published, {counters['received']} received,"
        f" {data['outbox']} waiting for other nodes, {counters['lost']} lost on the way,"
        f" {counters['lagged']} lost by slow subscribers"
    )
    return "\n".join([*shown, f"{data['node']}: {totals}"])


def _rows(found: list[Mapping[str, Any]]) -> Iterator[tuple[object, ...]]:
    for topic in found:
        for subscriber in topic["subscribers"]:
            counts = ("-" if subscriber[name] is None else subscriber[name] for name in ("unread", "missed"))
            yield topic["topic"], subscriber["name"] or "-", subscriber["node"], *counts
        if more := topic["count"] - len(topic["subscribers"]):
            yield topic["topic"], f"{more} more", "-", "-", "-"
