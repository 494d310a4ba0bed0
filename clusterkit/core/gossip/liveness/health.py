"""Whether this member can trust its own failure detector: Lifeguard's local health, and the lag of its event loop.

To an overloaded member, the others appear to fail. The signs of overload are a late event loop, helpers that do not
even report a timeout, and accusations that the member must refute. `LocalHealth` counts them from 0 (healthy) to 8.
The probe interval and the timeouts are multiplied by that score plus one.

`LoopLag` measures how late a deadline is met:

- slightly late: the verdict waits a moment, until the data in the sockets has been read;
- later than half a probe timeout: the probes in flight prove nothing;
- later than a second: the process was suspended or the machine was overloaded, and the member accuses no others
  for a while.

In a large ring, one member's arrival or false suspicion is work for all others, which delays their answers and causes more
suspicions. `RingLoad` breaks this cycle: for a while after either event, all timeouts are longer. A newcomer has the most work,
and its refutations reach only the members that it is already linked to, so it is given more time still.

While a verdict is pending, a regular extra tick (the *pulse*) keeps deadlines close together, because a stall between
two distant deadlines would go unnoticed.

Reference: A. Dadgar, J. Phillips, J. Currey, "Lifeguard: Local Health Awareness for
More Accurate Failure Detection" (2018).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf

from clusterkit.config import Timers
from clusterkit.core.gossip.liveness.safeguards import LivenessSafeguards

LARGE_RING = 128
"""The timeouts of a busy ring grow with the number of its members, up to this number."""
_WORST = 8
_SMALL_RING = 32  # members, up to which the load of the ring changes no timeout
_BUSY_PER_MEMBER, _GRACE_PER_MEMBER = 0.1, 0.25  # seconds


class LocalHealth:
    """The health score of one member.

    >>> health = LocalHealth()
    >>> health.worsen()
    >>> health.score, health.scale
    (1, 2)
    """

    __slots__ = ("_counts", "score")

    def __init__(self, *, counts: bool = True) -> None:
        self.score = 0  # from 0 (healthy) to `_WORST`
        self._counts = counts

    @property
    def scale(self) -> int:
        """The factor for intervals and timeouts."""
        return 1 + self.score

    def worsen(self) -> None:
        """Count a sign that this node itself is in trouble."""
        if self._counts:
            self.score = min(_WORST, self.score + 1)

    def improve(self) -> None:
        """Count a sign of health: a probe was answered in time."""
        self.score = max(0, self.score - 1)


class RingLoad:
    """Whether the whole ring is busy. ``size`` is called each time, because a starting ring grows within seconds.

    >>> load = RingLoad(size=lambda: 96)
    >>> load.note(now=10.0)
    >>> load.stretch(now=15.0), load.stretch(now=20.0)
    (3.0, 1.0)
    >>> load.note_arrival("b", now=10.0)
    >>> load.is_new("b", now=33.0), load.is_new("b", now=34.0)
    (True, False)
    """

    def __init__(self, size: Callable[[], int]) -> None:
        self._size = size
        self._noted_at = -inf  # the time of the last event that was work for all members
        self._arrived_at: dict[str, float] = {}  # when each member last appeared or connected

    def note(self, now: float) -> None:
        """Record that an event at the time ``now`` causes work for all members, so that the ring counts as busy."""
        self._noted_at = now

    def note_arrival(self, name: str, now: float) -> None:
        """Record that a member has appeared or connected."""
        self._noted_at = self._arrived_at[name] = now

    def forget(self, name: str) -> None:
        """Forget a member that is out of the ring."""
        self._arrived_at.pop(name, None)

    def is_new(self, name: str, now: float) -> bool:
        """Return whether a member has arrived too recently to be declared down for its silence."""
        members = self._size()
        return members > _SMALL_RING and now < self._arrived_at.get(name, -inf) + members * _GRACE_PER_MEMBER

    def stretch(self, now: float) -> float:
        """Return the factor for intervals, timeouts and suspicions."""
        members = self._size()
        is_busy = members > _SMALL_RING and now < self._noted_at + members * _BUSY_PER_MEMBER
        return min(members, LARGE_RING) / _SMALL_RING if is_busy else 1.0


@dataclass(frozen=True, slots=True)
class Lag:
    """The consequences of a missed deadline."""

    stalled: bool = False
    voids: bool = False
    """The probes in flight prove nothing."""
    significant: bool = False
    """The lag counts against local health if a probe was in flight."""


class LoopLag:
    """The lag of one member's event loop.

    >>> lag = LoopLag(Timers(), LivenessSafeguards())
    >>> lag.measure(late=0.3, scale=1, now=5.0)
    Lag(stalled=False, voids=True, significant=True)
    >>> lag.may_judge(5.04), lag.may_judge(5.05), lag.may_accuse(5.05)
    (False, True, True)
    """

    def __init__(self, timers: Timers, guards: LivenessSafeguards) -> None:
        self._timers = timers
        self._guards = guards
        self._hold = 0.0  # the end of the grace period, before which no answer counts as missing
        self._is_held = False  # a grace period was granted, and `may_judge` has not seen it end
        self._pulse = 0.0  # the next extra tick while verdicts are pending, so that a stall is noticed
        self.quiet_until = 0.0
        """Until this time, this member does not accuse others."""

    def measure(self, late: float, scale: int, now: float) -> Lag:
        """Record how many seconds a deadline was late; ``scale`` is `LocalHealth.scale`."""
        timers, guards = self._timers, self._guards
        if late <= timers.late:
            return Lag()
        stalled = late > timers.stall and guards.stall_protection
        voids = late > timers.probe_timeout * scale / 2 and guards.lag_voids
        if stalled:
            self.quiet_until = now + timers.quiet
        # The grace period is granted only once, so that a loop that is always slightly late still reaches verdicts.
        if guards.grace and (voids or not self._is_held):
            self._is_held = True
            self._hold = now + timers.grace
        return Lag(stalled, voids, late > timers.felt)

    def may_judge(self, now: float) -> bool:
        """Return whether overdue answers are really missing. Call it once per tick: it ends the grace period."""
        if now < self._hold:
            return False
        self._is_held = False
        return True

    def may_accuse(self, now: float) -> bool:
        """Return whether enough time has passed since this node's last stall that it may accuse other members."""
        return now >= self.quiet_until

    def next_deadline(self, dues: Sequence[float], now: float) -> float | None:
        """Return the time of the next tick, given the times ``dues`` at which verdicts are due; None without any."""
        if self._pulse <= now:
            self._pulse = now + self._timers.pulse
        if not dues:
            return None
        soonest = max(min(dues), self._hold)
        return min(soonest, self._pulse) if self._guards.pulse else soonest
