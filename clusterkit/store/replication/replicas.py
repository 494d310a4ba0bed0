"""The copies that this member holds, and what it does for members that lead or want to lead their partitions."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from clusterkit.errors import StoreError
from clusterkit.runtime import now, until
from clusterkit.store.protocol.entries import LogPosition, StoreEntry, Term, size_of
from clusterkit.store.protocol.quorum import name_of, voters_of
from clusterkit.store.protocol.records import (
    change_of,
    pack_entry,
    pack_status,
    record_of,
    records_in,
    unpack_rows,
)
from clusterkit.store.protocol.replica import Replica
from clusterkit.store.replication.copying import pack_position
from clusterkit.store.replication.journal import Journal
from clusterkit.store.replication.placement import Placement

_MAX_KEYS = 2_000  # in one answer
_MAX_ANSWER = 256 << 10  # bytes of values in one answer
_KEY = 64  # bytes of its version
_DISK = 60.0  # seconds
_ELECTION = 0.5  # seconds that a new leader has to begin


class Replicas:
    """All copies of one member, by partition."""

    def __init__(
        self,
        me: str,
        copies: dict[int, Replica],
        journal: Journal,
        placement: Placement,
    ) -> None:
        self.me = me
        self.copies = copies
        self._journal = journal
        self._placement = placement
        self._promised_at: dict[int, float] = {}
        self.followed: set[int] = set()
        """Partitions that had a leader since this member was started: the other copies may be weeks old."""
        self.on_deposed: Callable[[int], object] = lambda _: None
        """Called with a partition that follows another leader from now on."""
        self.leads: Callable[[int], bool] = lambda _: False
        """Returns whether this member leads a partition."""

    def replica(self, part: int) -> Replica:
        """Return the copy of a partition; a new one if there is none."""
        if (replica := self.copies.get(part)) is None:
            replica = self.copies[part] = Replica()
        return replica

    async def saved(self) -> None:
        """Wait until all changes so far are on disk. Raises `StoreError`, also if the disk does not answer for a minute."""
        if (done := self._journal.saved()) is not None:
            try:
                await until(now() + _DISK, done)
            except TimeoutError:
                raise StoreError("the disk with this node's copies does not answer", executed="maybe") from None

    def changed(self, part: int, key: str = "") -> None:
        """Save what a copy has for a key, or only what it says of itself; `saved` waits for it."""
        self._journal.changed(part, self.replica(part), key)

    # -- for a member that wants to lead

    async def prepare(self, leader: str, parts: Sequence[int], *, insist: bool) -> list[Any]:
        """Promise to follow a new leader; ``parts`` are partitions, each with the number of the term.

        Return for each what the copy says of itself, or the number and leader that it follows instead: one that it can
        reach keeps its partitions, unless the new leader insists.
        """
        answers: list[Any] = []
        for part, number in zip(parts[::2], parts[1::2], strict=True):
            replica = self.replica(part)
            current = self._leader(part, replica, leader)
            if not insist and current not in ("", leader) and self._is_there(current):
                answers.append([replica.term.number, current])
            elif replica.promise(number, leader):
                self._promised_at[part] = now()
                if leader != self.me:
                    self.on_deposed(part)
                self._journal.changed(part, replica)
                answers.append(pack_status(replica.status))
            else:
                answers.append(list(replica.promised))
        await self.saved()
        return answers

    def _leader(self, part: int, replica: Replica, candidate: str) -> str:
        """Return the leader of a partition, or another candidate that this copy has just promised to follow.

        Else two that want to lead would disturb each other. Of two candidates the one goes first that should hold the
        partition first: so they never wait for each other.
        """
        if replica.promised > replica.term.ballot and now() < self._promised_at.get(part, 0.0) + _ELECTION:
            other = replica.promised[1]
            order = [*voters_of(replica.sets), *self._placement.wanted(part), candidate, other]
            if order.index(other) < order.index(candidate):
                return other
        leader = replica.term.leader
        return leader if leader != self.me or self.leads(part) else ""

    def _is_there(self, holder: str) -> bool:
        return not self._placement.is_gone(holder) and self._placement.is_reachable(name_of(holder))

    async def adopt(self, leader: str, parts: Sequence[Any]) -> list[int]:
        """Follow a leader: each of ``parts`` has a partition, its term, the last change and the changes after it.

        Return the partitions whose copies do not fit.
        """
        refused: list[int] = []
        time = self._journal.now()
        for part, number, branch, last, records in parts:
            replica, term = self.replica(part), Term(number, leader, branch)
            if term.ballot < replica.promised or replica.last != LogPosition(Term(*last[:3]), last[3]):
                refused.append(part)
                continue
            replica.adopt(term)
            self.followed.add(part)
            self._journal.changed(part, replica)
            for record in records_in(records):
                self._apply(part, replica, term, record, time)
        await self.saved()
        return refused

    # -- for a leader

    async def append(self, leader: str, packed: bytes) -> list[int]:
        """Take changes as `take` does, and return when they are on disk."""
        refused, has_changed = self.take(leader, packed)
        if has_changed:
            await self.saved()
        return refused

    def take(self, leader: str, packed: bytes) -> tuple[list[int], bool]:
        """Take changes, and confirm that this member still follows the leader.

        The first row has the partitions to confirm, each with the number of the term; the others are changes. Return the
        partitions in which it does not, or whose changes do not fit, and whether there were changes.
        """
        refused: dict[int, None] = {}
        copies, time = self.copies, self._journal.now()
        asked, *records = unpack_rows(packed)
        for part, number in zip(asked[::2], asked[1::2], strict=True):
            replica = copies.get(part)
            if replica is None or not replica.follows(number, leader):
                refused[part] = None
        for record in records:
            part, number, before, key, stamp, value, left, request, rare = record
            replica = copies.get(part)
            if replica is None or replica.last.stamp != before or not replica.follows(number, leader):
                refused[part] = None
            elif rare is None and value is not None:
                replica.put(key, value, stamp, None if left is None else time + left, request)
                self._journal.changed(part, replica, key)
            else:
                self._apply(part, replica, replica.term, record, time)
        return list(refused), bool(records)

    def _apply(self, part: int, replica: Replica, term: Term, record: Sequence[Any], time: float) -> None:
        change = change_of(record, term, time)
        replica.apply(change)
        self._journal.changed(part, replica, change.key)

    def release(self, parts: Iterable[int]) -> None:
        """Forget the values of partitions that other members hold now."""
        for part in parts:
            replica = self.copies.get(part)
            if replica is not None and not self.leads(part) and self.me not in voters_of(replica.sets):
                for key in list(replica.entries):
                    replica.entries.pop(key)
                    self._journal.changed(part, replica, key)
                replica.clear()
                self._journal.changed(part, replica)

    # -- for a member that copies from here

    def standing(self, part: int) -> list[Any]:
        """Return what a copy says of itself."""
        return pack_status(self.replica(part).status)

    def oldest(self, part: int) -> list[Any]:
        """Return the last change before those that a copy remembers."""
        return pack_position(self.replica(part).oldest)

    def standings(self, parts: Iterable[int]) -> list[Any]:
        """Return the same for those of some partitions that this member knows, each after its partition."""
        known = ((part, self.copies[part]) for part in parts if part in self.copies)
        return [
            field for part, replica in known if replica.term.number for field in (part, pack_status(replica.status))
        ]

    def since(self, part: int, last: Sequence[Any]) -> list[Any] | None:
        """Return what a copy says of itself, and the changes after a tip; None if it does not remember that.

        If they do not fit into one answer, the rest comes after the last of them.
        """
        replica = self.replica(part)
        changes = replica.since(LogPosition(Term(*last[:3]), last[3]))
        if changes is None:
            return None
        now, before, size = self._journal.now(), last[3], 0
        flat: list[Any] = []
        for change in changes:
            size += size_of(change)
            if size > _MAX_ANSWER and flat:
                break
            flat += record_of(part, before, change, replica.term, now)
            before = change.stamp
        return [pack_status(replica.status), flat]

    def keys(self, part: int, after: str) -> list[Any]:
        """Return the keys after one, each with what tells its versions apart: as many as fit into one answer."""
        replica = self.replica(part)
        flat: list[Any] = []
        size = 0
        for key in replica.entries.irange(after, inclusive=(False, True)):
            entry = replica.entries[key]
            flat += [key, entry.stamp, *entry.term.ballot, len(entry.siblings)]
            size += _KEY + len(key)
            if len(flat) >= 5 * _MAX_KEYS or size > _MAX_ANSWER:
                break
        return flat

    def values(self, part: int, keys: Sequence[str]) -> list[Any]:
        """Return the entries of some keys, None for a missing one: as many as fit into one answer, at least one."""
        entries, size, now = self.replica(part).entries, 0, self._journal.now()
        found: list[Any] = []
        for key in keys:
            entry: StoreEntry | None = entries.get(key)
            if entry is not None:
                size += len(entry.packed)
                if size > _MAX_ANSWER and found:
                    break
            found.append(pack_entry(entry, now) if entry else None)
        return found
