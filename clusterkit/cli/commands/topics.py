"""``clusterkit topics``: the topics that a node knows, and who subscribes to them."""

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from clusterkit.cli.ask.session import answer
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import counted, table

if TYPE_CHECKING:
    from clusterkit.cli.ask.question import NodeSession

_MOST_NODES = 64  # that are asked for the counts of their subscribers
_PART = 0.5  # of the time that is left


@click.command()
@click.argument("topic", required=False)
@click.pass_obj
def topics(settings: Settings, topic: str | None) -> None:
    """List the topics and patterns with their subscribers; with TOPIC only those who get its messages.

    UNREAD messages wait for a subscriber, and MISSED ones were lost for it. Both are "-" if its node was not asked (at
    most 64 are) or did not answer.
    """

    async def question(session: "NodeSession") -> dict[str, Any]:
        asked = [] if topic is None else [topic]
        found = await session.call("topics", *asked)
        await _add_counts(session, found["topics"], asked)
        return {"node": session.name, **found}

    answer(settings, question, show_topics)


async def _add_counts(session: "NodeSession", found: Sequence[Mapping[str, Any]], asked: Sequence[str]) -> None:
    """Ask the other nodes for the counts of their subscribers."""
    import asyncio  # noqa: PLC0415 - so that a command costs only what it needs

    known = {(topic["topic"], each["node"], each["number"]): each for topic in found for each in topic["subscribers"]}
    nodes = sorted({node for _, node, _ in known} - {session.name})[:_MOST_NODES]
    timeout = session.left * _PART
    answers = await asyncio.gather(
        *(session.member(node, "topics", *asked, timeout=timeout) for node in nodes), return_exceptions=True
    )
    for node, answer_of_node in zip(nodes, answers, strict=True):
        if isinstance(answer_of_node, dict):
            for topic in answer_of_node["topics"]:
                for each in topic["subscribers"]:
                    if each["node"] == node and (row := known.get((topic["topic"], node, each["number"]))):
                        row.update(each)


def show_topics(data: Mapping[str, Any]) -> str:
    """Format a line for each subscriber, and the totals of the node.

    >>> ada = {"name": "ada", "node": "chat-1", "unread": 2, "missed": 0}
    >>> counters = {"published": 5, "received": 1, "lost": 0, "lagged": 0}
    >>> rows = [{"topic": "room", "count": 3, "subscribers": [ada]}]
    >>> print(show_topics({"node": "chat-1", "used": True, "total": 9, "topics": rows, "counters": counters, "outbox": 4}))
    TOPIC  SUBSCRIBER  NODE    UNREAD  MISSED
    room   ada         chat-1       2       0
    room   2 more      -            -       -
    1 of 9 topics
    chat-1: 5 messages published, 1 received, 4 waiting for other nodes, 0 lost on the way, 0 lost by slow subscribers
    """
    if not data["used"]:
        return f"{data['node']} uses no topics, and knows no subscribers; -d NAME asks another member"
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
        for each in topic["subscribers"]:
            counts = ("-" if each[name] is None else each[name] for name in ("unread", "missed"))
            yield topic["topic"], each["name"] or "-", each["node"], *counts
        if more := topic["count"] - len(topic["subscribers"]):
            yield topic["topic"], f"{more} more", "-", "-", "-"
