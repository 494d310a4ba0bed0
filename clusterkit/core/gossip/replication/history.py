"""The events that a replica knows, and each writer's last event about each name.

The terms are those of docs/contributing/wire.md, "Ring messages": the counts of writers; the floor of each name,
an incarnation below which all events count as known; the log, an index for deltas
and contexts; and the frontier up to which removal records were forgotten.

Counts only grow, by one event or by a join with another replica. A floor only rises, and drops the
counts and log entries of older incarnations. Only for a former member below the horizon are all of these dropped.
The frontier is local and never compared. The digest covers counts and floors; updating it is O(1).
"""

from collections.abc import Collection, Iterable, Mapping
from hashlib import blake2b

from clusterkit.core.gossip.replication.entry import Dot, Writer
from clusterkit.core.gossip.replication.frames import Clock

_NOTHING: Mapping[Writer, int] = {}


def hash64(kind: str, *parts: object) -> int:
    """Hash names and numbers to 64 bits, the same in every process. Names contain no spaces.

    >>> hex(hash64("count", "a", 7, 1))
    '0x2d9051bcf19cd4a2'
    """
    return int.from_bytes(blake2b(" ".join((kind, *map(str, parts))).encode(), digest_size=8).digest(), "big")


class ReplicaHistory:
    """The known events of one replica.

    >>> history = ReplicaHistory()
    >>> history.record(Dot(Writer("a", 7), 1), "b")
    >>> history.covers(Writer("a", 7), 1), history.context("b")
    (True, {Writer(name='a', incarnation=7): 1})
    """

    def __init__(self) -> None:
        self.counts: dict[Writer, int] = {}  # a writer's events 1 to n are known, without gaps
        self.floors: dict[str, int] = {}  # all events of a name's incarnations below this one count as known
        self.current = Clock(self.counts, self.floors)
        """Counts and floors as a clock that follows their changes."""
        # the last event of each writer about each name; only writers in `counts`
        self.log: dict[Writer, dict[str, int]] = {}
        self.forgotten: dict[Writer, int] = {}  # the frontier: each writer's highest event dropped from the log
        self.digest = 0  # the XOR of a hash of each count and floor
        self._about: dict[str, dict[Writer, int]] = {}  # the log, by name
        self._incarnations: dict[str, set[int]] = {}  # the keys of `counts`, by name

    # -- reading

    def clock(self) -> Clock:
        """Return a copy of counts and floors."""
        return Clock(dict(self.counts), dict(self.floors))

    def covers(self, writer: Writer, n: int) -> bool:
        """Return whether the n-th event of the writer is known."""
        return self.current.covers(writer, n)

    def covers_clock(self, clock: Clock) -> bool:
        """Return whether everything that ``clock`` covers is known."""
        return all(self.covers(writer, n) for writer, n in clock.counts.items()) and all(
            self.floors.get(name, 0) >= incarnation for name, incarnation in clock.floors.items()
        )

    def context(self, name: str) -> dict[Writer, int]:
        """Return each writer's last logged event about the name."""
        return dict(self._about.get(name, _NOTHING))

    def incarnations(self, name: str) -> Iterable[int]:
        """Return the incarnations of ``name`` for which this history has an event count."""
        return self._incarnations.get(name, ())

    def logged(self) -> Collection[str]:
        """Return the names that have log entries."""
        return self._about

    def unknown_to(self, clock: Clock) -> list[str]:
        """Return the names with a logged event that ``clock`` does not cover, in order.

        O(log entries of the writers with such events).
        """
        names: set[str] = set()
        for writer, n in self.counts.items():
            if not clock.covers(writer, n):
                known = clock.counts.get(writer, 0)
                names.update(name for name, last in self.log.get(writer, {}).items() if last > known)
        return sorted(names)

    # -- growing

    def record(self, dot: Dot, name: str) -> None:
        """Add the next event of a writer, about a name."""
        self._count(dot.writer, dot.n)
        self._note(dot.writer, name, dot.n)

    def join(self, clock: Clock, log: Mapping[Writer, Mapping[str, int]], forgotten: Mapping[Writer, int]) -> None:
        """Add all events that another replica knows, and drop the writers that it has forgotten."""
        for writer, n in clock.counts.items():  # before the horizon rises, which would cover them
            if not self.covers(writer, n):
                self._count(writer, n)
        for name, incarnation in clock.floors.items():
            self.raise_floor(name, incarnation)
        if clock.horizon:
            self.drop_writers(filter(clock.has_forgotten, self.counts))
        for writer, names in log.items():
            for name, n in names.items():
                self._note(writer, name, n)
        for writer, n in forgotten.items():
            self._forget_to(writer, n)

    def raise_floor(self, name: str, incarnation: int) -> None:
        """Count all events of older incarnations of the name as known, and drop their counts."""
        old = self.floors.get(name, 0)
        if incarnation <= old:
            return
        self.floors[name] = incarnation
        self.digest ^= (hash64("floor", name, old) if old else 0) ^ hash64("floor", name, incarnation)
        self.drop_writers(Writer(name, known) for known in self.incarnations(name) if known < incarnation)

    def drop_writers(self, writers: Iterable[Writer]) -> None:
        """Drop the counts and logs of writers that a floor or the horizon covers."""
        for writer in list(writers):
            self._drop(writer)

    def drop_name(self, name: str) -> None:
        """Drop the log entries and the floor of ``name``, which must no longer have any event counts."""
        self.forget(name)
        self._incarnations.pop(name, None)
        if floor := self.floors.pop(name, 0):
            self.digest ^= hash64("floor", name, floor)

    def forget(self, name: str) -> None:
        """Drop the log entries of a name, and advance the frontier past them."""
        for writer, n in self._about.pop(name, _NOTHING).items():
            del self.log[writer][name]
            self._forget_to(writer, n)

    def _count(self, writer: Writer, n: int) -> None:
        old = self.counts.get(writer, 0)
        self.counts[writer] = n
        self._incarnations.setdefault(writer.name, set()).add(writer.incarnation)
        self.digest ^= (hash64("count", *writer, old) if old else 0) ^ hash64("count", *writer, n)

    def _note(self, writer: Writer, name: str, n: int) -> None:
        about = self._about.get(name, _NOTHING)
        if writer in self.counts and n > about.get(writer, 0):
            self.log.setdefault(writer, {})[name] = n
            self._about.setdefault(name, {})[writer] = n

    def _forget_to(self, writer: Writer, n: int) -> None:
        if writer in self.counts and n > self.forgotten.get(writer, 0):
            self.forgotten[writer] = n

    def _drop(self, writer: Writer) -> None:
        self._incarnations[writer.name].discard(writer.incarnation)
        self.digest ^= hash64("count", *writer, self.counts.pop(writer))
        self.forgotten.pop(writer, None)
        for name in self.log.pop(writer, {}):
            about = self._about[name]
            del about[writer]
            if not about:
                del self._about[name]
