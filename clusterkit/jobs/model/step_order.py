"""The order in which the steps and waits of concurrent branches end, which is the same in every run of a job. Pure.

Each call that ends gets a *position*, which is stored with it. Calls return to the function one at a time, by position.

- **The history comes first**, in its stored order. A call that does not come back, because the code or the path has
  changed, is passed over after the ``pause`` that its branch took before that call in the earlier run. If the call
  comes after all, it still takes its turn.
- **Waits that have ended since then follow**, by the times at which they really ended.
- **A late run catches up as a straight run would have.** Positions are times on the job's own clock, which begins where
  the history ends. That clock advances while steps run, and jumps to the end of the next wait when no step runs. So the
  steps that follow the winner of a race take place before the loser ends, although both ended long ago.
"""

from collections.abc import Mapping
from math import inf, nextafter
from typing import Final, NamedTuple

from sortedcontainers import SortedList

QUIET: Final = 0.002
"""The seconds without a call after which all branches are taken to be waiting."""
_LONGEST_PAUSE = 10.0  # seconds
_SPACING = 1e-5  # between positions, which leaves room for cancellations
_MARGIN = 1.25  # a pause may take this much longer in another run

Entry = tuple[float, str]
"""A position or a time, and the key of a call."""


class Turn(NamedTuple):
    """The permission for one call to return to the function."""

    key: str
    position: float


class StepOrder:
    """The calls of one run that have ended and not yet returned. All times are Unix times.

    ``history`` has the position and the pause of each stored call that has a position. ``latest`` is the time of the
    last step.
    """

    def __init__(self, history: Mapping[str, tuple[float, float]], latest: float, wall: float) -> None:
        self._history = history
        self._positions = {key: position for key, (position, _) in history.items()}
        self._queue = SortedList((position, key) for key, position in self._positions.items())
        self._passed: SortedList[Entry] = SortedList()  # the calls of the history that were passed over
        self._begun: set[str] = set()
        self._ready: set[str] = set()
        self._ends: dict[str, float] = {}  # of the waits that have no position yet
        self._fresh: SortedList[Entry] = SortedList()  # the same waits, by the time of their end
        self._horizon = self._last = max(self._positions.values(), default=0.0)
        self._lag = wall - (self._horizon or latest or wall)  # how far the job's clock is behind
        self._returned = _SPACING  # the position of the last call that has returned
        self._returned_at = wall

    @property
    def has_turns(self) -> bool:
        """Whether any call that has a position has neither returned nor been passed over yet."""
        return bool(self._queue)

    @property
    def has_ends(self) -> bool:
        """Whether any wait has ended and has not been given a position yet."""
        return bool(self._fresh)

    @property
    def first_end(self) -> float:
        """When the first wait without a position has ended.

        The caller must report all waits that ended earlier before it calls `next`.
        """
        return self._fresh[0][0] if self._fresh else -inf

    # -- what the branches do

    def begin(self, key: str) -> None:
        """Record that the call ``key`` has begun.

        If that call was passed over earlier, the replay of the history continues from the call's position.
        """
        if (position := self._positions.get(key)) is not None:
            self._begun.add(key)
            while self._passed and self._passed[-1][0] >= position:
                self._queue.add(self._passed.pop())

    def place(self, key: str, wall: float) -> float:
        """Give a position to the step ``key``, which has just ended and is not stored yet. Return the position."""
        self.leave(key)
        return self._add(key, wall - self._lag)

    def place_cancelled(self, key: str) -> float:
        """Return the position of a step that the function has cancelled. Such a step returns without a turn."""
        self.leave(key)
        self._returned = nextafter(self._returned, inf)
        return self._returned

    def _add(self, key: str, time: float) -> float:
        position = self._last = self._positions[key] = max(time, self._last + _SPACING)
        self._queue.add((position, key))
        self._begun.add(key)
        return position

    def ready(self, key: str) -> bool:
        """Record that the call ``key`` is ready to return, and return whether it has to wait for its turn.

        A call without a position need not wait.
        """
        if key in self._positions:
            self._ready.add(key)
        return key in self._positions

    def ended(self, key: str, time: float) -> None:
        """Note that a wait has ended at a time, and has no position yet."""
        self.leave(key)
        self._ends[key] = time
        self._fresh.add((time, key))

    def leave(self, key: str) -> None:
        """Forget a call that has returned or was cancelled."""
        self._begun.discard(key)
        self._ready.discard(key)
        if key in self._positions:
            entry = self._positions.pop(key), key
            self._queue.discard(entry)
            self._passed.discard(entry)
        if key in self._ends:
            self._fresh.remove((self._ends.pop(key), key))

    # -- deciding

    def next(self, wall: float, quiet: float, *, is_running: bool, is_looking: bool, is_leaving: bool) -> Turn | float:
        """Return the `Turn` of the call that may return now, or else the seconds after which to call `next` again.

        That delay applies if nothing happens in the meantime. Call `next` only when the job's function has had time to
        react to the last turn.

        ``quiet`` is the time since any call began or ended. ``is_running`` says whether a step is running, and
        ``is_looking`` whether a wait may be about to report its end. ``is_leaving`` says that the job is leaving its
        worker, and the job's clock then stands still.
        """
        while self._queue and (key := self._queue[0][1]) not in self._begun:
            pause = min(self._history[key][1] * _MARGIN, _LONGEST_PAUSE)
            if (left := inf if is_looking else self._returned_at + pause + QUIET - wall) > 0:
                return left
            self._passed.add(self._queue.pop(0))
        is_replaying = bool(self._queue) and self._queue[0][0] <= self._horizon
        delay = inf if is_replaying or is_looking or is_leaving else self._admit(wall, quiet, is_running=is_running)
        if not self._queue or self._queue[0][1] not in self._ready:
            return delay
        position, key = self._queue[0]
        self.leave(key)
        self._returned, self._returned_at = position, wall
        if is_replaying:
            self._lag = wall - self._horizon
        return Turn(key, position)

    def _admit(self, wall: float, quiet: float, *, is_running: bool) -> float:
        """Give the first ended wait a position, if the job's clock has reached its end or may jump there.

        Return the seconds after which to try again, or infinity if the wait got its position or there is none.
        """
        if not self._fresh:
            self._lag = 0.0
            return inf
        time, key = self._fresh[0]
        if (delay := time - (wall - self._lag)) > 0:
            if is_running or self._queue:
                return delay
            if (left := QUIET / len(self._fresh) - quiet) > QUIET / 4:  # no timer is more precise
                return min(delay, left)
            self._lag = wall - time
        self.leave(key)
        self._add(key, time)
        self._ready.add(key)
        return inf
