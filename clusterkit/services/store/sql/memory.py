"""Estimates for how long back a database remembers every write. Pure.

Request ids have stamps, but no times. So a member notes now and then which stamp the database has reached.
"""

from collections import deque
from math import inf

_STEP = 10_000  # writes between two notes
_MAX_NOTES = 50  # they cover twice as many writes as a database remembers


class WriteMemory:
    """The stamps that one member has seen, each with a time by which its write had been applied."""

    def __init__(self) -> None:
        self._seen: deque[tuple[int, float]] = deque(maxlen=_MAX_NOTES)

    def note(self, stamp: int, time: float) -> None:
        """Record that ``stamp`` was the stamp of the newest write at ``time``."""
        while self._seen and self._seen[-1][0] > stamp:  # the database was restored
            self._seen.pop()
        if not self._seen or stamp >= self._seen[-1][0] + _STEP:
            self._seen.append((stamp, time))

    def forgotten_at(self, first_request: int, *known: tuple[int, float]) -> float:
        """Return a time by which all forgotten writes had been applied.

        The forgotten writes are those before the stamp ``first_request``. ``known`` are further pairs of a stamp and a
        time, like the arguments of `note`.
        """
        if first_request <= 1:
            return -inf
        return min((time for stamp, time in (*self._seen, *known) if stamp >= first_request), default=inf)
