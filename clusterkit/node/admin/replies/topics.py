"""The replies about topics and their messages."""

from typing import Any, Required, TypedDict


class SubscriberRow(TypedDict):
    """A subscriber. Only its own node knows ``unread`` and ``missed``, but all nodes know its ``number``."""

    name: str | None
    node: str
    number: int
    unread: int | None
    missed: int | None


class TopicRow(TypedDict):
    """A topic or pattern. ``count`` is the number of its subscribers, and ``subscribers`` may list only some."""

    topic: str
    count: int
    subscribers: list[SubscriberRow]


class TopicList(TypedDict):
    """The reply to ``topics``, which lists up to ``total`` topics. A node that has not ``used`` topics knows none."""

    used: bool
    total: int
    topics: list[TopicRow]
    counters: dict[str, int]
    outbox: int


class PublishReport(TypedDict):
    """The reply to ``publish``: the names of the nodes that confirmed in time, and of the others."""

    reached: list[str]
    missed: list[str]


class MessageRow(TypedDict, total=False):
    """A "Message" with its ``value`` or the number of bytes ``omitted``, or the gap "Lagged" with ``missed``."""

    type: Required[str]
    topic: str
    sender: str
    at: float
    value: Any
    omitted: int
    missed: int | None


class MessagePage(TypedDict):
    """The reply to ``subscribe``: the number for the next poll, and the next messages."""

    subscription: int
    messages: list[MessageRow]
