"""`LeaseTimer`: how long a holder may rely on its lease. Locks, workers of jobs and agents of the scheduler share it.

Rules:

- A lease counts from *before* its last confirmed renewal was sent, and only for a share of its duration. The holder has
  therefore stopped before anybody else takes over.
- The clock advances while the machine is suspended, because the lease expires for the others in that time. The clock of
  an event loop may not, so the timer looks again every second.
- A late renewal does not hide a gap: the holder is first told that the lease has expired.
"""

import asyncio
from collections.abc import Callable
from math import inf

from clusterkit.runtime import is_simulated, waking_time
from clusterkit.runtime.timer import ResettableTimer

_TICK = 1.0  # seconds


class LeaseTimer:
    """Tracks until when the holder of a lease may rely on it.

    Each renewal is trusted for the fraction ``share`` of its duration. ``on_expiry`` is called whenever that time
    passes without another renewal.
    """

    def __init__(self, share: float, on_expiry: Callable[[], object] | None = None) -> None:
        self.clock = asyncio.get_running_loop().time if is_simulated() else waking_time
        """The clock of the lease. Read it before a renewal is sent, and pass that time to `extend`."""
        self._share = share
        self._on_expiry = on_expiry
        self._deadline = -inf  # on that clock
        self._timer = ResettableTimer()  # set while an expiry is still to be reported

    @property
    def left(self) -> float:
        """The seconds until the lease is no longer trusted; negative afterwards."""
        return self._deadline - self.clock()

    @property
    def is_valid(self) -> bool:
        """Whether nobody else can have taken over yet. Any thread may read this."""
        return self.clock() < self._deadline

    def extend(self, sent: float, duration: float) -> None:
        """Extend the lease after a confirmed renewal. ``sent`` is the time on `clock` at which the renewal was sent."""
        self.check()
        self._deadline = sent + duration * self._share
        self._watch()

    def check(self) -> None:
        """Call ``on_expiry`` now if the lease has expired but the timer has not fired yet.

        That happens when the process or the machine was paused.
        """
        if self._timer.is_set and not self.is_valid:
            self._watch()

    def _watch(self) -> None:
        self.stop()
        if self._on_expiry is None:
            return
        if (left := self.left) > 0:
            delay = left if is_simulated() else min(left, _TICK)
            self._timer.call_later(delay, self._watch)
        else:
            self._on_expiry()

    def stop(self) -> None:
        """Cancel the timer, so that ``on_expiry`` is not called until after the next `extend`."""
        self._timer.cancel()
