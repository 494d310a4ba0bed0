"""Server-sent events: a topic as the ``text/event-stream`` that a browser's ``EventSource`` reads.

An ``EventSource`` reconnects by itself, also to another worker, and sends the id of the last event that it got. So each id
says all that this browser has seen: the stamp of the last message of each publisher. What it missed comes from the history
of the topic.

Format: https://html.spec.whatwg.org/multipage/server-sent-events.html
"""

import asyncio
import json
import re
from collections.abc import AsyncGenerator, Callable

from clusterkit.core.event_queue import Lagged
from clusterkit.errors import SubscriberTooSlow
from clusterkit.topics.subscription import Subscription, TopicMessage

SSE_HEADERS = {"Content-Type": "text/event-stream", "Cache-Control": "no-store", "X-Accel-Buffering": "no"}
"""Headers of such a response: browsers must not cache it, and proxies must not buffer it."""

_RETRY = 1_000  # milliseconds until the browser connects again
_MAX_PUBLISHERS = 100  # in an id; servers accept headers of at least 8 KiB
_SEEN = re.compile(r"([A-Za-z0-9._-]{1,64}):([0-9a-f]{1,16})")
_LINE_END = re.compile(r"\r\n|\r|\n")


class Seen:
    """What one browser has seen of a topic.

    >>> seen = Seen("a:1f,b:20")
    >>> seen.add("a", 0x1F), seen.add("a", 0x21)
    (False, True)
    >>> str(seen)
    'b:20,a:21'
    """

    def __init__(self, last_event_id: str | None = None) -> None:
        """Read the id of an event. Anything else that a client may send is ignored."""
        self._stamps = {name: int(stamp, 16) for name, stamp in _SEEN.findall(last_event_id or "")[-_MAX_PUBLISHERS:]}

    def __bool__(self) -> bool:
        return bool(self._stamps)

    def __str__(self) -> str:
        return ",".join(f"{name}:{stamp:x}" for name, stamp in self._stamps.items())

    def add(self, publisher: str, stamp: int) -> bool:
        """Add a message; False if the browser had seen it. The publisher that was quiet for the longest time is dropped."""
        if stamp <= self._stamps.get(publisher, -1):
            return False
        self._stamps.pop(publisher, None)
        self._stamps[publisher] = stamp
        if len(self._stamps) > _MAX_PUBLISHERS:
            del self._stamps[next(iter(self._stamps))]
        return True


def format_event(data: str, *, event: str = "", event_id: str = "") -> str:
    r"""Format an event. The browser gets ``data`` as it is, with each line end as ``\n``.

    >>> format_event("two\nlines", event_id="7")
    'id: 7\ndata: two\ndata: lines\n\n'
    """
    head = (f"event: {event}\n" if event else "") + (f"id: {event_id}\n" if event_id else "")
    return head + "".join(f"data: {line}\n" for line in _LINE_END.split(data)) + "\n"


def _to_json(message: TopicMessage) -> str:
    return json.dumps(message.value)


async def event_stream(
    subscription: Subscription,
    last_event_id: str | None = None,
    *,
    encode: Callable[[TopicMessage], str] = _to_json,
    heartbeat: float = 15.0,
) -> AsyncGenerator[str]:
    """Subscribe, and yield the messages as server-sent events, for a response with `SSE_HEADERS`.

    ``last_event_id`` is the request's header ``Last-Event-ID``: messages that the browser has seen are left out. The data of
    an event is the value as JSON, or what ``encode`` returns. An event named "lagged" stands where messages may be missing;
    its data is their number, or 0 if it is unknown. After ``heartbeat`` seconds without a message a comment keeps the
    connection open.
    """
    seen = Seen(last_event_id)
    is_returning = bool(seen)
    yield f"retry: {_RETRY}\n\n"
    async with subscription as messages:
        while True:
            try:
                async with asyncio.timeout(heartbeat):
                    message = await anext(messages)
            except TimeoutError:
                yield ":\n\n"
                continue
            except (StopAsyncIteration, SubscriberTooSlow):  # a browser connects again, and goes on where it was
                return
            if isinstance(message, Lagged):
                yield format_event(str(message.missed), event="lagged")
                continue
            is_new = seen.add(message.sender, message.stamp)
            if is_returning and is_new:  # the history does not go back to what the browser has seen
                yield format_event("0", event="lagged")
            is_returning = False
            if is_new:
                yield format_event(encode(message), event_id=str(seen))
