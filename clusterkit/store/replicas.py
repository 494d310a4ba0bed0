"""The copies that this member holds, and what it does for members that lead or want to lead their partitions."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from clusterkit.errors import StoreError
from clusterkit.runtime import now, until
from clusterkit.store.copy import Copy
from clusterkit.store.copying import tip_fields
from clusterkit.store.entries import Reign, StoreEntry, Tip, size_of
from clusterkit.store.journal import Journal
from clusterkit.store.placement import Placement
from clusterkit.store.quorum import holders_of, name_of
from clusterkit.store.records import (
    change_of,
    pack_entry,
    pack_standing,
    record_of,
    records_in,
    unpack_rows,
)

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
        copies: dict[int, Copy],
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

    def copy(self, part: int) -> Copy:
        """Return the copy of a partition; a new one if there is none."""
        if (copy := self.copies.get(part)) is None:
            copy = self.copies[part] = Copy()
        return copy

    async def saved(self) -> None:
        """Wait until all changes so far are on disk. Raises `StoreError`, also if the disk does not answer for a minute."""
        if (done := self._journal.saved()) is not None:
            try:
                await until(now() + _DISK, done)
            except TimeoutError:
                raise StoreError("the disk with this node's copies does not answer", executed="maybe") from None

    def changed(self, part: int, key: str = "") -> None:
        """Save what a copy has for a key, or only what it says of itself; `saved` waits for it."""
        self._journal.changed(part, self.copy(part), key)

    # -- for a member that wants to lead

    async def prepare(self, leader: str, parts: Sequence[int], *, insist: bool) -> list[Any]:
        """Promise to follow a new leader; ``parts`` are partitions, each with the number of the reign.

        Return for each what the copy says of itself, or the number and leader that it follows instead: one that it can
        reach keeps its partitions, unless the new leader insists.
        """
        answers: list[Any] = []
        for part, number in zip(parts[::2], parts[1::2], strict=True):
            copy = self.copy(part)
            current = self._leader(part, copy, leader)
            if not insist and current not in ("", leader) and self._is_there(current):
                answers.append([copy.reign.number, current])
            elif copy.promise(number, leader):
                self._promised_at[part] = now()
                if leader != self.me:
                    self.on_deposed(part)
                self._journal.changed(part, copy)
                answers.append(pack_standing(copy.standing))
            else:
                answers.append(list(copy.promised))
        await self.saved()
        return answers

    def _leader(self, part: int, copy: Copy, candidate: str) -> str:
        """Return the leader of a partition, or another candidate that this copy has just promised to follow.

        Else two that want to lead would disturb each other. Of two candidates the one goes first that should hold the
        partition first: so they never wait for each other.
        """
        if copy.promised > copy.reign.ballot and now() < self._promised_at.get(part, 0.0) + _ELECTION:
            other = copy.promised[1]
            order = [*holders_of(copy.sets), *self._placement.wanted(part), candidate, other]
            if order.index(other) < order.index(candidate):
                return other
        leader = copy.reign.leader
        return leader if leader != self.me or self.leads(part) else ""

    def _is_there(self, holder: str) -> bool:
        return not self._placement.is_gone(holder) and self._placement.is_reachable(name_of(holder))

    async def adopt(self, leader: str, parts: Sequence[Any]) -> list[int]:
        """Follow a leader: each of ``parts`` has a partition, its reign, the last change and the changes after it.

        Return the partitions whose copies do not fit.
        """
        refused: list[int] = []
        time = self._journal.now()
        for part, number, branch, tip, records in parts:
            copy, reign = self.copy(part), Reign(number, leader, branch)
            if reign.ballot < copy.promised or copy.tip != Tip(Reign(*tip[:3]), tip[3]):
                refused.append(part)
                continue
            copy.adopt(reign)
            self.followed.add(part)
            self._journal.changed(part, copy)
            for record in records_in(records):
                self._apply(part, copy, reign, record, time)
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

        The first row has the partitions to confirm, each with the number of the reign; the others are changes. Return the
        partitions in which it does not, or whose changes do not fit, and whether there were changes.
        """
        refused: dict[int, None] = {}
        copies, time = self.copies, self._journal.now()
        asked, *records = unpack_rows(packed)
        for part, number in zip(asked[::2], asked[1::2], strict=True):
            copy = copies.get(part)
            if copy is None or not copy.follows(number, leader):
                refused[part] = None
        for record in records:
            part, number, before, key, stamp, value, left, request, rare = record
            copy = copies.get(part)
            if copy is None or copy.tip.stamp != before or not copy.follows(number, leader):
                refused[part] = None
            elif rare is None and value is not None:
                copy.put(key, value, stamp, None if left is None else time + left, request)
                self._journal.changed(part, copy, key)
            else:
                self._apply(part, copy, copy.reign, record, time)
        return list(refused), bool(records)

    def _apply(self, part: int, copy: Copy, reign: Reign, record: Sequence[Any], time: float) -> None:
        change = change_of(record, reign, time)
        copy.apply(change)
        self._journal.changed(part, copy, change.key)

    def release(self, parts: Iterable[int]) -> None:
        """Forget the values of partitions that other members hold now."""
        for part in parts:
            copy = self.copies.get(part)
            if copy is not None and not self.leads(part) and self.me not in holders_of(copy.sets):
                for key in list(copy.entries):
                    copy.entries.pop(key)
                    self._journal.changed(part, copy, key)
                copy.clear()
                self._journal.changed(part, copy)

    # -- for a member that copies from here

    def standing(self, part: int) -> list[Any]:
        """Return what a copy says of itself."""
        return pack_standing(self.copy(part).standing)

    def oldest(self, part: int) -> list[Any]:
        """Return the last change before those that a copy remembers."""
        return tip_fields(self.copy(part).oldest)

    def standings(self, parts: Iterable[int]) -> list[Any]:
        """Return the same for those of some partitions that this member knows, each after its partition."""
        known = ((part, self.copies[part]) for part in parts if part in self.copies)
        return [field for part, copy in known if copy.reign.number for field in (part, pack_standing(copy.standing))]

    def since(self, part: int, tip: Sequence[Any]) -> list[Any] | None:
        """Return what a copy says of itself, and the changes after a tip; None if it does not remember that.

        If they do not fit into one answer, the rest comes after the last of them.
        """
        copy = self.copy(part)
        changes = copy.since(Tip(Reign(*tip[:3]), tip[3]))
        if changes is None:
            return None
        now, before, size = self._journal.now(), tip[3], 0
        flat: list[Any] = []
        for change in changes:
            size += size_of(change)
            if size > _MAX_ANSWER and flat:
                break
            flat += record_of(part, before, change, copy.reign, now)
            before = change.stamp
        return [pack_standing(copy.standing), flat]

    def keys(self, part: int, after: str) -> list[Any]:
        """Return the keys after one, each with what tells its versions apart: as many as fit into one answer."""
        copy = self.copy(part)
        flat: list[Any] = []
        size = 0
        for key in copy.entries.irange(after, inclusive=(False, True)):
            entry = copy.entries[key]
            flat += [key, entry.stamp, *entry.reign.ballot, len(entry.siblings)]
            size += _KEY + len(key)
            if len(flat) >= 5 * _MAX_KEYS or size > _MAX_ANSWER:
                break
        return flat

    def values(self, part: int, keys: Sequence[str]) -> list[Any]:
        """Return the entries of some keys, None for a missing one: as many as fit into one answer, at least one."""
        entries, size, now = self.copy(part).entries, 0, self._journal.now()
        found: list[Any] = []
        for key in keys:
            entry: StoreEntry | None = entries.get(key)
            if entry is not None:
                size += len(entry.packed)
                if size > _MAX_ANSWER and found:
                    break
            found.append(pack_entry(entry, now) if entry else None)
        return found
