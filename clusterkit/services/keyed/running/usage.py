"""The message rates and the estimated memory of the running actors of one class."""

from itertools import islice
from typing import Any

from clusterkit.core.actors.running.load import Load
from clusterkit.runtime import paced
from clusterkit.services.keyed.running.activation import Activation

_OVERHEAD = 5_120  # bytes of an idle actor without state
_COPIES = 2  # a state is in memory twice: as objects, and as the bytes that they are compared with
_RECENT = 16  # the newest actors, whose sizes represent all that have started since the last sample


class Usage:
    """Statistics for the running actors, by key."""

    def __init__(self, running: dict[str, Activation]) -> None:
        self._running = running
        self._average = 0
        self._load = Load()

    async def sample(self, now: float) -> None:
        """Count the messages and the memory of all actors."""
        handled, size = {}, 0
        async for actor in paced([*self._running.values()]):
            handled[actor.mailbox.serial] = actor.handled
            size += _state_size(actor)
        self._load.add_sample(now, handled)
        self._average = size // max(1, len(handled))

    def average_memory(self) -> int:
        """Estimate the bytes of one actor. O(1)."""
        recent = [_state_size(actor) for actor in islice(reversed(self._running.values()), _RECENT)]
        return _OVERHEAD + _COPIES * max(self._average, sum(recent) // max(1, len(recent)))

    def report(self, limit: int, now: float) -> dict[str, Any]:
        """Return totals, and details of the busiest actors. Actors with a slow handler come first."""
        actors = self._running.values()
        ranked, slow = self._load.rank(actors, limit, now)
        keys = [
            {
                "key": actor.key,
                **self._load.describe(actor, now),
                "bytes": _state_size(actor),
                "alarms": len(actor.state.alarms),
            }
            for actor in ranked
        ]
        rate, size = sum(self._load.rate(actor, now) for actor in actors), sum(map(_state_size, actors))
        return {"actors": len(actors), "slow": slow, "rate": rate, "bytes": size, "keys": keys}


def _state_size(actor: Activation) -> int:
    return len(actor.state.saved.fields)
