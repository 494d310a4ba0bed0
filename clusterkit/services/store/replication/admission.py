"""Decides from the ring entries which members this one works with. The others are left out of its view, and are not answered.

A member is left out if its file contradicts a mark (`clusterkit.services.store.protocol.lineage`), if another member
has a better claim to its replica id, or if its store may not be merged with this member's
(`clusterkit.services.store.protocol.foreign`).
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from clusterkit.core.gossip.members import Member
from clusterkit.services.store.protocol.foreign import Screening, StoreClaim, screen
from clusterkit.services.store.protocol.lineage import STILL_OPEN, Lineage, Run
from clusterkit.services.store.protocol.quorum import name_of


class Entry(NamedTuple):
    """A member with the fields of its ``clusterkit.replica``; see `clusterkit.services.store.replication.presence`."""

    member: Member
    fields: Mapping[str, Any]

    @property
    def directory(self) -> tuple[str, str]:
        """A value that workers with the same state directory share.

        Cloned machines can have the same directory key, so the host is part of the value.
        """
        return self.fields.get("dir") or self.member.name, self.member.node.host

    @property
    def rank(self) -> tuple[int, int, str]:
        """The rank that decides which of several members keeps a replica id: the lowest wins.

        That is the member whose catalog has more voters, and then the oldest process.
        """
        voters = len(self.fields["store"][3]) if "store" in self.fields else 0
        return -voters, self.member.node.incarnation, self.member.name

    @property
    def claim(self) -> StoreClaim:
        """The store that the member publishes."""
        if not (hint := self.fields.get("store")):
            return StoreClaim(self.member.name)
        stores = frozenset((hint[0], *self.fields.get("merged", ())))
        return StoreClaim(self.member.name, stores, hint[2], hint[3], not self.member.is_out)


class Admission:
    """Decides which other members one member works with. ``is_linked`` says whether a member can be reached."""

    def __init__(self, is_linked: Callable[[Member], bool]) -> None:
        self.marks: dict[str, tuple[Lineage, ...]] = {}
        """The latest known states of other files, by replica id."""
        self.entries: dict[str, Entry] = {}
        """The other members at the last review, by name."""
        self.hidden: frozenset[str] = frozenset()
        self.outdated: list[str] = []
        """The running members whose files contradict a mark."""
        self.rivals: dict[str, bool] = {}
        """The reachable members that publish this member's replica id, each with whether it has the better rank."""
        self.screening = Screening()
        self._is_linked = is_linked

    def review(self, me: Entry, stores: Sequence[str], others: Sequence[Entry]) -> None:
        """Recompute which members are excluded from the store. O(members).

        ``stores`` are the store identities in this member's own catalog.
        """
        self.entries = {entry.member.name: entry for entry in others}
        disks = [entry for entry in others if "disk" in entry.fields and not entry.member.is_out]
        self.outdated = [entry.member.name for entry in disks if self._is_outdated(entry.fields)]
        holders: defaultdict[str, list[Entry]] = defaultdict(list)
        for entry in disks:
            if entry.member.name not in self.outdated:
                holders[entry.fields["id"]].append(entry)
        own = [entry for entry in holders.pop(me.fields["id"], ()) if self._is_linked(entry.member)]
        self.rivals = {entry.member.name: entry.rank < me.rank for entry in own if entry.directory != me.directory}
        clones = [name for entries in holders.values() if len(entries) > 1 for name in self._outranked(entries)]
        self.screening = self._screen(me, stores, others)
        self.hidden = self.screening.hidden.union(self.outdated, self.rivals, clones)

    def _is_outdated(self, fields: Mapping[str, Any]) -> bool:
        if "runs" not in fields or not (marks := self.marks.get(fields["id"])):
            return False
        return not all(map(Lineage(tuple(Run(*run) for run in fields["runs"]), STILL_OPEN).contains, marks))

    def has_outdated(self, replica: str) -> bool:
        """Return whether a member that is not left out yet contradicts the marks of a replica."""
        admitted = (entry.fields for name, entry in self.entries.items() if name not in self.hidden)
        return any(fields.get("id") == replica and self._is_outdated(fields) for fields in admitted)

    def _outranked(self, holders: Sequence[Entry]) -> list[str]:
        best = min(holders, key=lambda entry: (not self._is_linked(entry.member), entry.rank))
        return [entry.member.name for entry in holders if entry.directory != best.directory]

    def _screen(self, me: Entry, stores: Sequence[str], others: Sequence[Entry]) -> Screening:
        if len({*stores[:1], *(entry.fields["store"][0] for entry in others if "store" in entry.fields)}) < 2:
            return Screening()
        reachable = {me.fields["id"], *(e.fields["id"] for e in others if e.fields and self._is_linked(e.member))}
        return screen(me.claim._replace(stores=frozenset(stores)), [entry.claim for entry in others], reachable)

    def needs_review(self, entry: Entry, replica: str, stores: Sequence[str]) -> bool:
        """Return whether an entry has changed since the last review in a way that may exclude its member."""
        fields, known = entry.fields, self.entries.get(entry.member.name)
        if not fields or (known is not None and known.fields == fields):
            return False
        is_foreign = bool(stores) and "store" in fields and fields["store"][0] not in stores
        return is_foreign or fields["id"] == replica or self._is_outdated(fields)

    def refusal(self, name: str) -> str:
        """Return why this member may not use the store, or an empty string."""
        if rival := next((rival for rival, is_better in self.rivals.items() if is_better), ""):
            return f"node {name} has a copy of the state directory of {rival}, and waits until one of them has a new replica id"
        if name not in self.screening.refused:
            return ""
        missing = ", ".join(sorted({*map(name_of, self.screening.missing)}))
        return (
            f"node {name} is refused: it has another store than {', '.join(sorted(self.screening.foreign)[:3])}, and that"
            f" store lacks its quorum without {missing}, so its data may be outdated. To discard the data, restart the node"
            f" without its store.sqlite. To merge it, start {missing}, or run `clusterkit store recover` on this node"
        )
