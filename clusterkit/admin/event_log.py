"""`EventLog`: the latest events of a node, for readers that poll.

Each event has a number. A reader polls with the number of the last event that it knows, its cursor, and
gets the events after it, at once or when the next one happens, so it misses none between two polls. Events
that were dropped before it asked, or that belong to an earlier run of the node, are counted as missed.

The numbers of a run start at the microsecond in which it started, so that a cursor of another run is
recognized; they stay below 2**53, and are exact in JSON.
"""

import asyncio
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import Any

from clusterkit.runtime import now, until

MOST_KEPT = 1_000
MOST_POLLS, MOST_POLLS_EACH = 1_024, 32
MOST_EVENTS = 100  # events of one answer, which fits into the smallest message limit
UNKNOWN = -1

Asker = tuple[str, int]
"""The name and the incarnation of a reader."""
Page = dict[str, Any]
"""``cursor`` for the next poll, ``missed`` events (`UNKNOWN`: any number), ``events``."""


class EventLog:
    """Events in order; ``first`` is the cursor before the first of them.

    >>> log = EventLog(100)
    >>> log.add(1.5, "MemberUp", node="b")
    >>> log.read(100)
    {'cursor': 101, 'missed': 0, 'events': [{'cursor': 101, 'at': 1.5, 'type': 'MemberUp', 'node': 'b'}]}
    >>> log.read(7)["missed"], log.read(None)
    (-1, {'cursor': 101, 'missed': 0, 'events': []})
    """

    def __init__(self, first: int, most: int = MOST_KEPT) -> None:
        self._first = self._last = first
        self._kept: deque[dict[str, Any]] = deque(maxlen=most)
        self._polls: dict[Asker, dict[asyncio.Future[None], None]] = {}
        self._waiting = 0

    def __len__(self) -> int:
        return len(self._kept)

    @property
    def waiting(self) -> int:
        """The number of polls that wait for an event."""
        return self._waiting

    def add(self, at: float, kind: str, /, **fields: Any) -> None:
        """Add an event that happened at the Unix time ``at``; answer all waiting polls."""
        self._last += 1
        self._kept.append({"cursor": self._last, "at": at, "type": kind, **fields})
        for polls in self._polls.values():
            for poll in polls:
                _end(poll)

    def read(self, cursor: int | None) -> Page:
        """Return the events after a cursor, the oldest first, up to the size of an answer; without a cursor only the present one."""
        if cursor is None or cursor == self._last:
            return _page(self._last)
        oldest = self._last - len(self._kept) + 1
        if not self._first <= cursor < self._last:
            missed, start = UNKNOWN, 0
        else:
            missed, start = max(0, oldest - 1 - cursor), max(0, cursor + 1 - oldest)
        events = list(islice(self._kept, start, start + MOST_EVENTS))
        return _page(events[-1]["cursor"] if events else self._last, missed, events)

    async def poll(self, asker: Asker, cursor: int | None, wait: float) -> Page:
        """Return the events after a cursor; if there are none, wait up to ``wait`` seconds for the next.

        Without a cursor it returns the present one at once. If too many polls wait, the oldest return early, without
        events.
        """
        page = self.read(cursor)
        if cursor is None or page["events"] or page["missed"] or wait <= 0:
            return page
        await self._wait_for_event(asker, wait)
        return self.read(cursor)

    async def _wait_for_event(self, asker: Asker, wait: float) -> None:
        """Wait for the next event."""
        self._make_room(asker)
        poll: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._polls.setdefault(asker, {})[poll] = None
        self._waiting += 1
        try:
            with suppress(TimeoutError):
                await until(now() + wait, poll)
        finally:
            self._drop(asker, poll)

    def _make_room(self, asker: Asker) -> None:
        if len(self._polls.get(asker, ())) >= MOST_POLLS_EACH:
            self._answer_early(asker)
        elif self._waiting >= MOST_POLLS:
            self._answer_early(max(self._polls, key=lambda each: len(self._polls[each])))

    def _answer_early(self, asker: Asker) -> None:
        oldest = next(iter(self._polls[asker]))
        self._drop(asker, oldest)
        _end(oldest)

    def _drop(self, asker: Asker, poll: asyncio.Future[None]) -> None:
        polls = self._polls.get(asker, {})
        if poll in polls:
            del polls[poll]
            self._waiting -= 1
            if not polls:
                del self._polls[asker]


Chronicle = EventLog  # its former name


def _page(cursor: int, missed: int = 0, events: list[dict[str, Any]] | None = None) -> Page:
    return {"cursor": cursor, "missed": missed, "events": events or []}


def _end(poll: asyncio.Future[None]) -> None:
    if not poll.done():
        poll.set_result(None)
