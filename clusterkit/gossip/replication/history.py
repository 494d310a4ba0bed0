"""The events that a replica knows, and each actor's last event about each name.

The terms are those of docs/contributing/wire.md, "Ring messages": the counts of actors; the floor of each name,
a boot below which all events count as known; the log, an index for deltas
and contexts; and the frontier up to which removal records were forgotten.

Counts only grow, by one event or by a join with another replica. A floor only rises, and drops the
counts and log entries of older boots. Only for a former member below the horizon are all of these dropped.
The frontier is local and never compared. The digest covers counts and floors; updating it is O(1).
"""

from collections.abc import Collection, Iterable, Mapping
from hashlib import blake2b

from clusterkit.gossip.replication.entry import Actor, Dot
from clusterkit.gossip.replication.frames import Clock

_NOTHING: Mapping[Actor, int] = {}


def hash64(kind: str, *parts: object) -> int:
    """Hash names and numbers to 64 bits, the same in every process. Names contain no spaces.

    >>> hex(hash64("count", "a", 7, 1))
    '0x2d9051bcf19cd4a2'
    """
    return int.from_bytes(blake2b(" ".join((kind, *map(str, parts))).encode(), digest_size=8).digest(), "big")


class ReplicaHistory:
    """The known events of one replica.

    >>> history = ReplicaHistory()
    >>> history.record(Dot(Actor("a", 7), 1), "b")
    >>> history.covers(Actor("a", 7), 1), history.context("b")
    (True, {Actor(name='a', boot=7): 1})
    """

    def __init__(self) -> None:
        self.counts: dict[Actor, int] = {}  # an actor's events 1 to n are known, without gaps
        self.floors: dict[str, int] = {}  # all events of a name's boots below this one count as known
        self.current = Clock(self.counts, self.floors)
        """Counts and floors as a clock that follows their changes."""
        # the last event of each actor about each name; only actors in `counts`
        self.log: dict[Actor, dict[str, int]] = {}
        self.forgotten: dict[Actor, int] = {}  # the frontier: each actor's highest event dropped from the log
        self.digest = 0  # the XOR of a hash of each count and floor
        self._about: dict[str, dict[Actor, int]] = {}  # the log, by name
        self._boots: dict[str, set[int]] = {}  # the keys of `counts`, by name

    # -- reading

    def clock(self) -> Clock:
        """Return a copy of counts and floors."""
        return Clock(dict(self.counts), dict(self.floors))

    def covers(self, actor: Actor, n: int) -> bool:
        """Return whether the n-th event of the actor is known."""
        return self.current.covers(actor, n)

    def covers_clock(self, clock: Clock) -> bool:
        """Return whether everything that ``clock`` covers is known."""
        return all(self.covers(actor, n) for actor, n in clock.counts.items()) and all(
            self.floors.get(name, 0) >= boot for name, boot in clock.floors.items()
        )

    def context(self, name: str) -> dict[Actor, int]:
        """Return each actor's last logged event about the name."""
        return dict(self._about.get(name, _NOTHING))

    def boots(self, name: str) -> Iterable[int]:
        """Return the boots of the name that have a count."""
        return self._boots.get(name, ())

    def logged(self) -> Collection[str]:
        """Return the names that have log entries."""
        return self._about

    def unknown_to(self, clock: Clock) -> list[str]:
        """Return the names with a logged event that ``clock`` does not cover, in order.

        O(log entries of the actors with such events).
        """
        names: set[str] = set()
        for actor, n in self.counts.items():
            if not clock.covers(actor, n):
                known = clock.counts.get(actor, 0)
                names.update(name for name, last in self.log.get(actor, {}).items() if last > known)
        return sorted(names)

    # -- growing

    def record(self, dot: Dot, name: str) -> None:
        """Add the next event of an actor, about a name."""
        self._count(dot.actor, dot.n)
        self._note(dot.actor, name, dot.n)

    def join(self, clock: Clock, log: Mapping[Actor, Mapping[str, int]], forgotten: Mapping[Actor, int]) -> None:
        """Add all events that another replica knows, and drop the actors that it has forgotten."""
        for actor, n in clock.counts.items():  # before the horizon rises, which would cover them
            if not self.covers(actor, n):
                self._count(actor, n)
        for name, boot in clock.floors.items():
            self.raise_floor(name, boot)
        if clock.horizon:
            self.drop_actors(filter(clock.has_forgotten, self.counts))
        for actor, names in log.items():
            for name, n in names.items():
                self._note(actor, name, n)
        for actor, n in forgotten.items():
            self._forget_to(actor, n)

    def raise_floor(self, name: str, boot: int) -> None:
        """Count all events of older boots of the name as known, and drop their counts."""
        old = self.floors.get(name, 0)
        if boot <= old:
            return
        self.floors[name] = boot
        self.digest ^= (hash64("floor", name, old) if old else 0) ^ hash64("floor", name, boot)
        self.drop_actors(Actor(name, known) for known in self.boots(name) if known < boot)

    def drop_actors(self, actors: Iterable[Actor]) -> None:
        """Drop the counts and logs of actors that a floor or the horizon covers."""
        for actor in list(actors):
            self._drop(actor)

    def drop_name(self, name: str) -> None:
        """Drop all that is left of a name without counts."""
        self.forget(name)
        self._boots.pop(name, None)
        if floor := self.floors.pop(name, 0):
            self.digest ^= hash64("floor", name, floor)

    def forget(self, name: str) -> None:
        """Drop the log entries of a name, and advance the frontier past them."""
        for actor, n in self._about.pop(name, _NOTHING).items():
            del self.log[actor][name]
            self._forget_to(actor, n)

    def _count(self, actor: Actor, n: int) -> None:
        old = self.counts.get(actor, 0)
        self.counts[actor] = n
        self._boots.setdefault(actor.name, set()).add(actor.boot)
        self.digest ^= (hash64("count", *actor, old) if old else 0) ^ hash64("count", *actor, n)

    def _note(self, actor: Actor, name: str, n: int) -> None:
        about = self._about.get(name, _NOTHING)
        if actor in self.counts and n > about.get(actor, 0):
            self.log.setdefault(actor, {})[name] = n
            self._about.setdefault(name, {})[actor] = n

    def _forget_to(self, actor: Actor, n: int) -> None:
        if actor in self.counts and n > self.forgotten.get(actor, 0):
            self.forgotten[actor] = n

    def _drop(self, actor: Actor) -> None:
        self._boots[actor.name].discard(actor.boot)
        self.digest ^= hash64("count", *actor, self.counts.pop(actor))
        self.forgotten.pop(actor, None)
        for name in self.log.pop(actor, {}):
            about = self._about[name]
            del about[actor]
            if not about:
                del self._about[name]
