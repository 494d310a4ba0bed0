"""The message rates and the estimated memory of the running actors of one class."""

from heapq import nlargest
from itertools import islice
from typing import Any

from clusterkit.config import STUCK_AFTER
from clusterkit.keyed.running.activation import Activation
from clusterkit.runtime import paced

_OVERHEAD = 5_120  # bytes of an idle actor without state
_COPIES = 2  # a state is in memory twice: as objects, and as the bytes that they are compared with
_RECENT = 16  # the newest actors, whose sizes represent all that have started since the last sample


class Usage:
    """Statistics for the running actors, by key."""

    def __init__(self, running: dict[str, Activation]) -> None:
        self._running = running
        self._average = 0
        self._samples: list[tuple[float, dict[int, int]]] = []  # the last two: messages handled, by serial number

    async def sample(self, now: float) -> None:
        """Count the messages and the memory of all actors."""
        handled, size = {}, 0
        async for actor in paced([*self._running.values()]):
            handled[actor.mailbox.serial] = actor.handled
            size += _state_size(actor)
        self._samples = [*self._samples[-1:], (now, handled)]
        self._average = size // max(1, len(handled))

    def average_memory(self) -> int:
        """Estimate the bytes of one actor. O(1)."""
        recent = [_state_size(actor) for actor in islice(reversed(self._running.values()), _RECENT)]
        return _OVERHEAD + _COPIES * max(self._average, sum(recent) // max(1, len(recent)))

    def report(self, limit: int, now: float) -> dict[str, Any]:
        """Return totals, and details of the busiest actors. Actors with a slow handler come first."""
        actors = self._running.values()
        busiest = nlargest(limit, actors, key=lambda actor: (self._rate(actor, now), actor.handled))
        slow = [actor for actor in actors if actor.handling is not None and now - actor.since >= STUCK_AFTER]
        slowest = nlargest(limit - limit // 4, slow, key=lambda actor: now - actor.since)
        keys = [
            {
                "key": actor.key,
                "rate": self._rate(actor, now),
                "handled": actor.handled,
                "waiting": len(actor.mailbox),
                "bytes": _state_size(actor),
                "alarms": len(actor.state.alarms),
                "handler": actor.handling,
                "busy_for": None if actor.handling is None else now - actor.since,
            }
            for actor in islice(dict.fromkeys([*slowest, *busiest]), limit)
        ]
        rate = sum(self._rate(actor, now) for actor in actors)
        return {"actors": len(actors), "rate": rate, "bytes": sum(map(_state_size, actors)), "keys": keys}

    def _rate(self, actor: Activation, now: float) -> float:
        """Return the messages per second since the sample before the last."""
        since, handled = self._samples[0] if len(self._samples) == 2 else (actor.born, {})
        return (actor.handled - handled.get(actor.mailbox.serial, 0)) / max(1.0, now - max(since, actor.born))


def _state_size(actor: Activation) -> int:
    return len(actor.state.saved.fields)
