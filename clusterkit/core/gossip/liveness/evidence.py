"""Evidence against a member: suspicions, refused dials, and the members that can confirm them.

A *suspicion* gives a member time to refute before it is declared down: ``longest`` seconds if no other member
confirms the suspicion, and ``shortest`` once ``enough`` others do. The first confirmation has the largest effect,
by Lifeguard's formula::

    longest - (longest - shortest) * log(confirmations + 1) / log(enough + 1)

If no other member could confirm, the member gets ``shortest``.

A *refused dial* is stronger evidence, because a machine refuses connections when the process is gone. But a single
observer may have dialled the wrong machine, or a firewall. So it reports the refusal to the others, and two refusals
within ``window`` seconds count as proof.

All observers reach a verdict at the same moment, and would send N * N messages. So they take turns in an order that
all of them can compute from a hash of target and reporter. Each target has a different order, so that no member
reports more often than the others.
"""

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from math import log
from typing import Protocol

from clusterkit.base.rng import Rng
from clusterkit.core.gossip.replication.entry import Claim, Rank


class Suspicion:
    """The suspicion of one member at one (incarnation, inc).

    >>> suspicion = Suspicion((7, 0), now=10.0, shortest=2.5, longest=6.0, enough=3)
    >>> suspicion.deadline
    16.0
    >>> [suspicion.confirm(name) and round(suspicion.deadline, 2) for name in "abbcd"]
    [16.0, 14.25, False, 13.23, 12.5]
    """

    __slots__ = ("_enough", "_held", "_longest", "_shortest", "accusers", "begun", "deadline", "of")

    def __init__(self, of: tuple[int, int], now: float, shortest: float, longest: float, enough: int) -> None:
        self.of = of
        self.accusers: dict[str, None] = {}  # the members that have accused it since `begun`
        self.begun = now
        """When it began, or last restarted."""
        self._shortest = shortest
        self._longest = longest
        self._enough = enough
        self._held = 0.0  # the time to which the verdict was deferred; 0 if it was not
        self.deadline = self._compute()  # when the verdict is due; computed again at each change

    @property
    def is_confirmed(self) -> bool:
        """Whether the suspicion has so many accusers that further accusers do not shorten it."""
        return len(self.accusers) > self._enough

    def confirm(self, by: str) -> bool:
        """Count an accuser, and return False if it is already counted. The first accuser is not a confirmation."""
        if by in self.accusers:
            return False
        self.accusers[by] = None
        self.deadline = self._compute()
        return True

    def restart(self, now: float) -> None:
        """Forget the accusers, and wait the full time again."""
        self.accusers.clear()
        self.begun = now
        self._held = 0.0
        self.deadline = self._compute()

    def defer(self, until: float) -> None:
        """Wait until the time ``until`` for other members to report the verdict."""
        self._held = until
        self.deadline = self._compute()

    @property
    def is_deferred(self) -> bool:
        """Whether the verdict has already been deferred."""
        return self._held > 0.0

    def _compute(self) -> float:
        confirmations = min(self._enough, max(0, len(self.accusers) - 1))
        share = log(confirmations + 1) / log(self._enough + 1) if self._enough else 1.0
        return max(self._held, self.begun + self._longest - (self._longest - self._shortest) * share)


@dataclass(slots=True)
class _Case:
    """The refused dials of one incarnation of a member."""

    incarnation: int
    at: dict[str, float] = field(default_factory=dict)  # when each observer was last refused
    reported_at: float | None = None  # when this node last reported its refusal
    report_at: float | None = None  # when it will do so next, if that is scheduled


class Refusals:
    """Refused dials, by the member that was dialled.

    >>> refusals = Refusals(window=1.0)
    >>> refusals.add("b", 7, by="a", now=5.0)
    >>> refusals.add("b", 7, by="c", now=5.5)
    >>> refusals.observers("b", 5.9), refusals.observers("b", 6.1)
    (['a', 'c'], ['c'])
    """

    def __init__(self, window: float) -> None:
        self._window = window
        self._cases: dict[str, _Case] = {}

    @property
    def names(self) -> list[str]:
        """The members whose dials were refused."""
        return list(self._cases)

    @property
    def deadline(self) -> float | None:
        """The earliest time at which a report of refusals is due, or None if no report is scheduled. O(n)."""
        return min((case.report_at for case in self._cases.values() if case.report_at is not None), default=None)

    def add(self, name: str, incarnation: int, by: str, now: float) -> None:
        """Record that the member ``name`` refused a dial from the observer ``by``.

        A refusal from a later ``incarnation`` of the member replaces all refusals from its earlier incarnations.
        """
        case = self._cases.get(name)
        if case is None or case.incarnation < incarnation:
            case = self._cases[name] = _Case(incarnation)
        if case.incarnation == incarnation:
            case.at[by] = now

    def observers(self, name: str, now: float) -> list[str]:
        """Return the observers whose refusal is recent enough to count."""
        case = self._cases.get(name)
        return [by for by, at in case.at.items() if now - at <= self._window] if case is not None else []

    def retract(self, name: str, by: str) -> None:
        """Forget the refusal of an observer that has reached the member after all."""
        if (case := self._cases.get(name)) is not None:
            case.at.pop(by, None)
            case.report_at = None

    def drop(self, name: str) -> None:
        """Forget all refusals of a member."""
        self._cases.pop(name, None)

    def schedule(self, name: str, at: float, now: float) -> None:
        """Schedule a report of a member's refusals, unless a report is scheduled or was sent within the window."""
        case = self._cases[name]
        if case.report_at is None and (case.reported_at is None or now - case.reported_at > self._window):
            case.report_at = at

    def take_due(self, now: float) -> list[tuple[str, int]]:
        """Remove and return the members, with their incarnations, whose refusals are due to be reported."""
        due = [
            (name, case) for name, case in self._cases.items() if case.report_at is not None and case.report_at <= now
        ]
        for _, case in due:
            case.report_at, case.reported_at = None, now
        return [(name, case.incarnation) for name, case in due]


class ClaimSource(Protocol):
    """Where the failure detector reads claims."""

    def claim(self, name: str) -> Claim:
        """Return the current claim about a member, or about this node."""
        ...


class Witnesses:
    """The other members that are believed alive. Everything here is O(n).

    >>> from random import Random
    >>> class Believing(dict[str, Claim]):
    ...     def claim(self, name: str) -> Claim:
    ...         return self[name]
    >>> claims = Believing(b=Claim(7, 0, Rank.ALIVE, True), c=Claim(7, 0, Rank.DOWN, True))
    >>> list(Witnesses(["b", "c"], claims, Random(1)).alive(but="x"))
    ['b']
    """

    def __init__(self, members: Iterable[str], beliefs: ClaimSource, rng: Rng, children: Container[str] = ()) -> None:
        self._members = members
        self._children = children
        self._beliefs = beliefs
        self._rng = rng

    def alive(self, but: str) -> Iterator[str]:
        """Yield all live members except ``but``, in the order in which they were added."""
        return (name for name in self._members if name != but and self._beliefs.claim(name).rank is Rank.ALIVE)

    def sample(self, limit: int, but: str) -> list[str]:
        """Return a random sample of up to ``limit`` live members that may help with a probe, without ``but``.

        A child may be computing, and the prober would blame itself for that silence (rule 5 for children).
        """
        alive = [name for name in self.alive(but) if name not in self._children]
        return self._rng.sample(alive, min(limit, len(alive)))

    def turn(self, speaker: str, target: str) -> tuple[int, int]:
        """Return how many members report on ``target`` before ``speaker``, and how many report in total."""
        own = _place(target, speaker)
        places = [_place(target, other) for other in self.alive(target)]
        return sum(place < own for place in places), len(places) + 1


def _place(target: str, speaker: str) -> bytes:
    return blake2b(f"{target}\n{speaker}".encode(), digest_size=8).digest()
