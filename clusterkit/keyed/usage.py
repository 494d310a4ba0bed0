"""How much memory the actors of a class take on this member, and which of them are busy."""

from heapq import nlargest
from itertools import islice
from typing import Any

from clusterkit.keyed.activation import Activation

_OVERHEAD = 5_120  # bytes of an idle actor without state
_COPIES = 2  # of its state: the objects, and the bytes that they are compared with
_SLOW = 1.0  # seconds after which a running handler is reported
_RECENT = 16  # actors whose sizes stand for those that have started since the last sample


class Usage:
    """Figures of the running actors, by key."""

    def __init__(self, running: dict[str, Activation]) -> None:
        self._running = running
        self._average = 0
        self._samples: list[tuple[float, dict[int, int]]] = []  # the last two: messages handled, by serial number

    def sample(self, now: float) -> None:
        """Count the messages and the memory of all actors."""
        actors = self._running.values()
        self._samples = [*self._samples[-1:], (now, {each.mailbox.serial: each.handled for each in actors})]
        self._average = sum(map(_size, actors)) // max(1, len(actors))

    def average_memory(self) -> int:
        """Estimate the bytes of one actor. O(1)."""
        recent = [_size(each) for each in islice(reversed(self._running.values()), _RECENT)]
        return _OVERHEAD + _COPIES * max(self._average, sum(recent) // max(1, len(recent)))

    def report(self, limit: int, now: float) -> dict[str, Any]:
        """Describe all actors together, and each of the busiest. Those with a slow handler come first."""
        actors = self._running.values()
        busiest = nlargest(limit, actors, key=lambda each: (self._rate(each, now), each.handled))
        slow = [actor for actor in actors if actor.handling is not None and now - actor.since >= _SLOW]
        slowest = nlargest(limit - limit // 4, slow, key=lambda each: now - each.since)
        keys = [
            {
                "key": each.key,
                "rate": self._rate(each, now),
                "handled": each.handled,
                "waiting": len(each.mailbox),
                "bytes": _size(each),
                "alarms": len(each.state.alarms),
                "handler": each.handling,
                "busy_for": None if each.handling is None else now - each.since,
            }
            for each in islice(dict.fromkeys([*slowest, *busiest]), limit)
        ]
        rate = sum(self._rate(each, now) for each in actors)
        return {"actors": len(actors), "rate": rate, "bytes": sum(map(_size, actors)), "keys": keys}

    def _rate(self, actor: Activation, now: float) -> float:
        """Return the messages per second since the sample before the last."""
        since, handled = self._samples[0] if len(self._samples) == 2 else (actor.born, {})
        return (actor.handled - handled.get(actor.mailbox.serial, 0)) / max(1.0, now - max(since, actor.born))


def _size(actor: Activation) -> int:
    return len(actor.state.saved.fields)
