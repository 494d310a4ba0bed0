"""`Load` measures the message rates of a group of actors, and finds the slowest and the busiest of them."""

from collections.abc import Collection
from heapq import nlargest
from itertools import islice
from typing import Any

from clusterkit.config import STUCK_AFTER
from clusterkit.core.actors.running.process import Process


class Load:
    """The last two samples of the actors' counts. All times are loop times."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, dict[int, int]]] = []

    def add_sample(self, now: float, handled: dict[int, int]) -> None:
        """Note how many messages each actor has ``handled``, by its serial number."""
        self._samples = [*self._samples[-1:], (now, handled)]

    def rate(self, actor: Process, now: float) -> float:
        """Return the messages per second since the sample before the last, or else since the actor started."""
        since, handled = self._samples[0] if len(self._samples) == 2 else (actor.born, {})
        return (actor.handled - handled.get(actor.mailbox.serial, 0)) / max(1.0, now - max(since, actor.born))

    def rank[P: Process](self, actors: Collection[P], limit: int, now: float) -> tuple[list[P], int]:
        """Return up to ``limit`` actors, and how many of all ``actors`` have a slow handler.

        Those with a slow handler come first, but leave a quarter of the places to the busiest.
        """
        busiest = nlargest(limit, actors, key=lambda actor: (self.rate(actor, now), actor.handled))
        durations = {actor: now - running[1] for actor in actors if (running := actor.oldest_handler)}
        slow = [actor for actor, seconds in durations.items() if seconds >= STUCK_AFTER]
        slowest = nlargest(limit - limit // 4, slow, key=durations.__getitem__)
        return list(islice(dict.fromkeys([*slowest, *busiest]), limit)), len(slow)

    def describe(self, actor: Process, now: float) -> dict[str, Any]:
        """Return the figures of one actor."""
        handler, since = actor.oldest_handler or (None, now)
        return {
            "rate": self.rate(actor, now),
            "handled": actor.handled,
            "waiting": actor.mailbox.depth(now),
            "handler": handler,
            "busy_for": None if handler is None else now - since,
        }
