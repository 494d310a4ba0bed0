"""Paces the first connections to new members.

When a whole ring starts at the same moment, every node learns of all others within a second. If each dialled all of them
simultaneously, every pair would connect twice and handshakes would time out, and members that were never reached would be
declared down. So a node has only a few first dials in progress, and the other members wait.

Rules:

- The next member is chosen at random, so that the nodes do not all dial the same member, and rarely each other.
- A member that connects to this node, or is reported down, stops waiting.
- The number of simultaneous dials grows while they finish quickly, and is halved by each slow dial, as in TCP.
- A dial that neither succeeds nor fails frees its place after a while.
- A message for a waiting member does not wait: the driver dials that member immediately. Services that greet every member wait
  for its link instead.

A member is not suspected while it waits.
"""

from clusterkit.base.rng import Rng

_MIN_DIALS, _FIRST_DIALS, _MAX_DIALS = 2, 4, 32
_QUICK, _SLOW, _DIAL_TIMEOUT = 0.25, 1.0, 15.0  # seconds that a dial takes


class Introductions:
    """The new members that one node is dialling for the first time, and those that wait for their turn.

    >>> from random import Random
    >>> introductions = Introductions(Random(1))
    >>> [introductions.add(name, now=0.0) for name in "abcde"].count(True), introductions.is_waiting("e")
    (4, True)
    >>> introductions.finish("a", now=0.1)
    >>> introductions.start_next(now=0.1)
    ['e']
    """

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._waiting: dict[str, None] = {}  # the members that have not been dialled yet
        self._dialling: dict[str, float] = {}  # when each dial started, earliest first
        self._limit = _FIRST_DIALS  # simultaneous dials, between `_MIN_DIALS` and `_MAX_DIALS`

    @property
    def next_deadline(self) -> float | None:
        """When to call `overdue`."""
        return next(iter(self._dialling.values())) + _DIAL_TIMEOUT if self._dialling else None

    def is_waiting(self, name: str) -> bool:
        """Return whether a member has not been dialled yet."""
        return name in self._waiting

    def add(self, name: str, now: float) -> bool:
        """Add a new member, and return whether to dial it now."""
        if self._waiting or len(self._dialling) >= self._limit:
            self._waiting[name] = None
            return False
        self._dialling[name] = now
        return True

    def finish(self, name: str, now: float) -> None:
        """Forget a member whose first dial has finished, or is not needed."""
        self._waiting.pop(name, None)
        if (started := self._dialling.pop(name, None)) is None:
            return
        if now - started < _QUICK:
            self._limit = min(self._limit + 1, _MAX_DIALS)
        elif now - started > _SLOW:
            self._limit = max(self._limit // 2, _MIN_DIALS)

    def overdue(self, now: float) -> list[str]:
        """Return the members whose dials have taken too long."""
        return [name for name, started in self._dialling.items() if started + _DIAL_TIMEOUT <= now]

    def start_next(self, now: float) -> list[str]:
        """Mark as many waiting members as being dialled as the limit allows, and return their names."""
        started = []
        while self._waiting and len(self._dialling) < self._limit:
            [name] = self._rng.sample(list(self._waiting), 1)
            del self._waiting[name]
            self._dialling[name] = now
            started.append(name)
        return started
