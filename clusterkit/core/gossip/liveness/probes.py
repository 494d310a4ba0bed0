"""Which member to probe next, and the probes in flight.

`Rotation` is a shuffled round robin: each member is chosen once per round, so the wait for
its turn is bounded, and each round has another order, so that members do not probe in step. A
new member gets a random place in the current round.

This node's own probe has two stages: first it asks the target itself, then helpers that probe the
target in its place (indirect probes). A *relay* is such a probe, made for another member, which
gets the result: answered, or timed out.

Reference: A. Das, I. Gupta, A. Motivala, "SWIM" (2002), section 4.3.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from clusterkit.base.rng import Rng

_MAX_PROBES = 1024  # in flight simultaneously; further requests for a relay are refused


@dataclass(slots=True)
class ActiveProbe:
    """A probe in flight."""

    number: int
    target: str
    of: tuple[int, int]
    """The (incarnation, inc) of the target when the probe began. A failure says nothing about a later pair."""
    sent: float
    due: float
    accuses: bool = True
    """False for a target that is believed down already: only its answer matters."""
    asker: tuple[str, int] | None = None
    """For a relay: the member that asked, and that member's number for the probe."""
    helpers: tuple[str, ...] | None = None
    """The members that were asked to probe the target; None in the first stage."""
    nacks: dict[str, None] = field(default_factory=dict)
    """The helpers that reported a timeout."""

    @property
    def silent_helpers(self) -> list[str]:
        """The helpers of an indirect probe that did not even report a timeout.

        If those helpers are healthy, this node may be the problem.
        """
        return [helper for helper in self.helpers or () if helper not in self.nacks]


class Probes:
    """The probes in flight, by number. Numbers are never reused.

    >>> probes = Probes()
    >>> probe = probes.begin("b", (7, 0), now=1.0, due=1.3)
    >>> probes.is_probing("b"), probes.deadline
    (True, 1.3)
    >>> probes.take(probe.number, "c"), probes.take(probe.number, "b") is probe
    (None, True)
    """

    def __init__(self) -> None:
        self._running: dict[int, ActiveProbe] = {}  # this node's own probes and its relays, by number
        self._own: dict[str, int] = {}  # for each target, the number of the one own probe in `_running`
        self._last = 0  # the last number that was used

    def __len__(self) -> int:
        return len(self._running)

    @property
    def is_full(self) -> bool:
        """Whether no further probe can begin."""
        return len(self._running) >= _MAX_PROBES

    @property
    def deadline(self) -> float | None:
        """The earliest deadline of the probes in flight, or None if no probe is in flight. O(n)."""
        return min((probe.due for probe in self._running.values()), default=None)

    def is_probing(self, target: str) -> bool:
        """Return whether this node's own probe of the target is in flight."""
        return target in self._own

    @property
    def targets(self) -> list[str]:
        """The targets of this node's own probes."""
        return list(self._own)

    def to(self, target: str) -> ActiveProbe | None:
        """Return this node's own probe of a member, if one is in flight."""
        number = self._own.get(target)
        return None if number is None else self._running[number]

    def begin(self, target: str, of: tuple[int, int], now: float, due: float, *, accuses: bool = True) -> ActiveProbe:
        """Begin one of this node's own probes. No other such probe of that target may be in flight."""
        probe = self._add(ActiveProbe(self._next(), target, of, now, due, accuses))
        self._own[target] = probe.number
        return probe

    def relay(self, target: str, asker: tuple[str, int], now: float, due: float) -> ActiveProbe:
        """Begin a probe for another member."""
        return self._add(ActiveProbe(self._next(), target, (0, 0), now, due, asker=asker))

    def _next(self) -> int:
        self._last += 1
        return self._last

    def _add(self, probe: ActiveProbe) -> ActiveProbe:
        self._running[probe.number] = probe
        return probe

    def own(self, number: int) -> ActiveProbe | None:
        """Return this node's own probe with that number, if it is in flight."""
        probe = self._running.get(number)
        return probe if probe is not None and probe.asker is None else None

    def take(self, number: int, target: str) -> ActiveProbe | None:
        """End and return the probe with that number and target, if there is one."""
        probe = self._running.get(number)
        if probe is None or probe.target != target:
            return None
        self.end(probe)
        return probe

    def end(self, probe: ActiveProbe) -> None:
        """End a probe."""
        del self._running[probe.number]
        if probe.asker is None:
            del self._own[probe.target]

    def due(self, now: float) -> list[ActiveProbe]:
        """Return the probes whose deadline has passed."""
        return [probe for probe in self._running.values() if probe.due <= now]

    def forget(self, target: str) -> None:
        """End this node's own probe of a member, if there is one."""
        if (probe := self.to(target)) is not None:
            self.end(probe)

    def clear(self) -> None:
        """End all probes without a result."""
        self._running.clear()
        self._own.clear()


class Rotation:
    """The members to probe, in turn.

    >>> from random import Random
    >>> rotation = Rotation(Random(1))
    >>> for name in "abc":
    ...     rotation.add(name)
    >>> sorted(rotation.next(lambda name: True) for _ in range(3))
    ['a', 'b', 'c']
    """

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._order: list[str] = []  # the same names as `_names`, in the order of this round
        self._at = 0  # the index of the next member
        self._names: dict[str, None] = {}  # a dict, for a stable order

    def __contains__(self, name: str) -> bool:
        return name in self._names

    def __len__(self) -> int:
        return len(self._names)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def add(self, name: str) -> None:
        """Add a member, if it is not there yet. O(n)."""
        if name not in self._names:
            self._names[name] = None
            self._order.insert(self._rng.randint(self._at, len(self._order)), name)

    def discard(self, name: str) -> None:
        """Remove a member, if it is there. O(n)."""
        if name in self._names:
            del self._names[name]
            at = self._order.index(name)
            del self._order[at]
            if at < self._at:  # the rest of this round has moved up by one place
                self._at -= 1

    def next(self, wanted: Callable[[str], bool]) -> str | None:
        """Return the next member for which ``wanted`` is true.

        Return None if no such member is found in as many tries as there are members.
        """
        for _ in range(len(self._order)):
            if self._at >= len(self._order):
                self._at = 0
                self._rng.shuffle(self._order)
            name = self._order[self._at]
            self._at += 1
            if wanted(name):
                return name
        return None
