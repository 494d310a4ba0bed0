"""Tracks which keys keep crashing, and when each of them may start again. This module is pure.

After its first two crashes a key restarts immediately. After the third it is blocked for a second, and after each
further crash for twice as long, up to a minute. A key that has not crashed for two minutes is forgotten.
"""

from typing import NamedTuple

_FREE = 2  # crashes after which a key restarts immediately
_FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 60.0  # seconds
_FORGET_AFTER = 120.0  # seconds


class LastCrash(NamedTuple):
    """The last crash of a key, with the number of its recent crashes and the seconds for which it is blocked."""

    at: float
    times: int
    pause: float
    reason: str
    is_unreadable: bool
    """Whether the key crashed because its saved state could not be read."""


class CrashHistory:
    """The recent crashes of the keys of one class.

    >>> history = CrashHistory()
    >>> [history.add("ada", "ValueError", now=0.0).pause for _ in range(5)]
    [0.0, 0.0, 1.0, 2.0, 4.0]
    """

    def __init__(self) -> None:
        self._last: dict[str, LastCrash] = {}

    def add(self, key: str, reason: str, now: float, *, is_unreadable: bool = False) -> LastCrash:
        """Count a crash."""
        before = self._last.get(key)
        times = before.times + 1 if before else 1
        pause = min(2 * before.pause or _FIRST_PAUSE, _LONGEST_PAUSE) if before and times > _FREE else 0.0
        crash = self._last[key] = LastCrash(now, times, pause, reason, is_unreadable)
        return crash

    def blocking(self, key: str, now: float) -> LastCrash | None:
        """Return the crash that keeps a key from starting now, if there is one."""
        crash = self._last.get(key)
        return crash if crash is not None and now < crash.at + crash.pause else None

    def given_up(self, now: float) -> dict[str, LastCrash]:
        """Return all keys that may not start now."""
        return {key: crash for key, crash in self._last.items() if self.blocking(key, now)}

    def forget_old(self, now: float) -> None:
        """Forget the keys that have not crashed for a while."""
        self._last = {key: crash for key, crash in self._last.items() if now < crash.at + _FORGET_AFTER}
