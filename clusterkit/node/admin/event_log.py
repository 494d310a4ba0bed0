"""`EventLog` keeps a node's latest events for readers that poll.

Every event has a number. A reader polls with its cursor, the number of the last event that it has seen, and receives
the later events, either immediately or when the next one happens. It therefore misses nothing between two polls. Events
that were dropped before it asked, or that belong to an earlier incarnation of the node, are counted as missed.

Numbering starts at the microsecond at which the node started, so a cursor from another incarnation can be recognized.
The numbers stay below 2**53 and are therefore exact in JSON.
"""

import asyncio
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import Unpack

from clusterkit.node.admin.replies.ring import Event, EventDetails, EventPage
from clusterkit.runtime import now, until

MAX_KEPT = 1_000
MAX_POLLS, MAX_POLLS_PER_CLIENT = 1_024, 32
MAX_EVENTS = 100  # per reply, so that it fits into the smallest message limit
UNKNOWN = -1

ClientId = tuple[str, int]
"""The name and the incarnation of a reader."""


class EventLog:
    """The latest ``limit`` events, in order. The first event gets the number ``first + 1``.

    >>> log = EventLog(100)
    >>> log.add(1.5, "MemberUp", node="b")
    >>> log.read(100)
    {'cursor': 101, 'missed': 0, 'events': [{'cursor': 101, 'at': 1.5, 'type': 'MemberUp', 'node': 'b'}]}
    >>> log.read(7)["missed"], log.read(None)
    (-1, {'cursor': 101, 'missed': 0, 'events': []})
    """

    def __init__(self, first: int, limit: int = MAX_KEPT) -> None:
        self._first = self._last = first
        self._kept: deque[Event] = deque(maxlen=limit)
        self._polls: dict[ClientId, dict[asyncio.Future[None], None]] = {}
        self._waiting = 0

    def __len__(self) -> int:
        return len(self._kept)

    @property
    def waiting(self) -> int:
        """The number of polls that wait for an event."""
        return self._waiting

    def add(self, at: float, kind: str, /, **fields: Unpack[EventDetails]) -> None:
        """Add an event that happened at the Unix time ``at``, and wake all waiting polls."""
        self._last += 1
        self._kept.append({"cursor": self._last, "at": at, "type": kind, **fields})
        for polls in self._polls.values():
            for poll in polls:
                _end(poll)

    def read(self, cursor: int | None) -> EventPage:
        """Return one page of the events after ``cursor``, oldest first.

        If ``cursor`` is None, the page has only the current cursor and no events.
        """
        if cursor is None or cursor == self._last:
            return _page(self._last)
        oldest = self._last - len(self._kept) + 1
        if not self._first <= cursor < self._last:
            missed, start = UNKNOWN, 0
        else:
            missed, start = max(0, oldest - 1 - cursor), max(0, cursor + 1 - oldest)
        events = list(islice(self._kept, start, start + MAX_EVENTS))
        return _page(events[-1]["cursor"] if events else self._last, missed, events)

    async def poll(self, client: ClientId, cursor: int | None, wait: float) -> EventPage:
        """Return the events after ``cursor``. If there are none, wait up to ``wait`` seconds for the next one.

        Without a cursor, return the current cursor immediately. If too many polls are waiting, the oldest ones return
        early with no events.
        """
        page = self.read(cursor)
        if cursor is None or page["events"] or page["missed"] or wait <= 0:
            return page
        await self._wait_for_event(client, wait)
        return self.read(cursor)

    async def _wait_for_event(self, client: ClientId, wait: float) -> None:
        """Wait for the next event."""
        self._make_room(client)
        poll: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._polls.setdefault(client, {})[poll] = None
        self._waiting += 1
        try:
            with suppress(TimeoutError):
                await until(now() + wait, poll)
        finally:
            self._drop(client, poll)

    def _make_room(self, client: ClientId) -> None:
        if len(self._polls.get(client, ())) >= MAX_POLLS_PER_CLIENT:
            self._answer_early(client)
        elif self._waiting >= MAX_POLLS:
            self._answer_early(max(self._polls, key=lambda reader: len(self._polls[reader])))

    def _answer_early(self, client: ClientId) -> None:
        oldest = next(iter(self._polls[client]))
        self._drop(client, oldest)
        _end(oldest)

    def _drop(self, client: ClientId, poll: asyncio.Future[None]) -> None:
        polls = self._polls.get(client, {})
        if poll in polls:
            del polls[poll]
            self._waiting -= 1
            if not polls:
                del self._polls[client]


def _page(cursor: int, missed: int = 0, events: list[Event] | None = None) -> EventPage:
    return {"cursor": cursor, "missed": missed, "events": events or []}


def _end(poll: asyncio.Future[None]) -> None:
    if not poll.done():
        poll.set_result(None)
