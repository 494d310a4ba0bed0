"""The members as one replica stores them: entries with their siblings, fences, and claims.

The terms are those of docs/contributing/wire.md, "Ring messages". A name is *visible* while it has an
entry. A fence is the highest removed incarnation of a name: entries up to that incarnation are deleted wherever they
appear. A fence is kept until the horizon replaces it. A claim counts only if its incarnation is
not older than the incarnation of the entry.

Digests, the view hash and the resolved entries are updated with every change, in
O(1) and O(siblings); names are listed in order.
"""

from collections.abc import Iterable, Mapping

from sortedcontainers import SortedDict

from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, resolve
from clusterkit.core.gossip.replication.history import hash64

STRANGERS = 1_024
"""The maximum number of claims about names that are not visible."""
_NONE: Mapping[Dot, MemberEntry] = {}
_NO_CLAIM = Claim(0, 0, Rank.ALIVE, ready=False)


class RingMap:
    """Entries, fences and claims of all names.

    ``view`` is a hash of the incarnations of visible names and of all fences. Members must agree on it to
    retire old counts.
    """

    def __init__(self, *, fenced: bool = True) -> None:
        self.digest = 0  # the XOR of a hash of each sibling's dot and each fence
        self.claims_digest = 0  # the XOR of a hash of each claim in `_counted`
        self.view = 0
        self.fences: dict[str, int] = {}
        """In the order in which this replica learned of the removals."""
        self._siblings: SortedDict[str, Mapping[Dot, MemberEntry]] = (
            SortedDict()
        )  # only visible names; no value is empty
        self._entries: dict[str, MemberEntry] = {}  # the resolved entry of each name in `_siblings`
        self._claims: dict[str, Claim] = {}  # the highest claim about each name, even if its incarnation is outdated
        self._counted: dict[str, Claim] = {}  # the claims in the digest, as `claim` returns them, of visible names
        self._strangers: dict[str, None] = {}  # names with a claim that are not visible, the oldest first
        self._changed: dict[str, None] = {}  # the names that `take_changed` will return
        self._fenced = fenced

    # -- reading

    def __contains__(self, name: object) -> bool:
        return name in self._siblings

    def __len__(self) -> int:
        return len(self._siblings)

    def names(self) -> Iterable[str]:
        """Return the visible names, in order."""
        return self._siblings.keys()

    def entry(self, name: str) -> MemberEntry | None:
        """Return the resolved entry of a name; None if it is not visible."""
        return self._entries.get(name)

    def siblings(self, name: str) -> Mapping[Dot, MemberEntry]:
        """Return the concurrent entries of a name by their dots; empty if it is not visible."""
        return self._siblings.get(name, _NONE)

    def claim(self, name: str) -> Claim:
        """Return the current claim about ``name``.

        If no claim is stored about the incarnation in its entry, the result says that the member is alive and not
        ready.
        """
        stored, entry = self._claims.get(name, _NO_CLAIM), self._entries.get(name)
        if entry is None or stored.incarnation >= entry.incarnation:
            return stored
        return Claim(entry.incarnation, 0, Rank.ALIVE, ready=False)

    def stored_claim(self, name: str) -> Claim | None:
        """Return the stored claim about ``name``.

        Return None if no claim is stored, or if the claim is about an older incarnation than the entry of ``name``.
        """
        entry, stored = self._entries.get(name), self._claims.get(name)
        return None if stored is None or (entry is not None and stored.incarnation < entry.incarnation) else stored

    def incarnation(self, name: str) -> int:
        """Return the highest incarnation of a name in its fence, entries and claim; 0 for none."""
        incarnations = [entry.incarnation for entry in self.siblings(name).values()]
        return max(self.fences.get(name, 0), self._claims.get(name, _NO_CLAIM).incarnation, *incarnations, 0)

    def take_changed(self) -> list[str]:
        """Return and reset the names that changed since the last call, in the order of their first change."""
        changed, self._changed = list(self._changed), {}
        return changed

    # -- writing

    def set_siblings(self, name: str, siblings: Mapping[Dot, MemberEntry]) -> None:
        """Replace the entries of a name; entries of removed incarnations are dropped."""
        fence = self.fences.get(name, 0) if self._fenced else 0
        live = {dot: entry for dot, entry in siblings.items() if entry.incarnation > fence}
        before = self.siblings(name)
        if live.keys() == before.keys():
            return
        for dot in live.keys() ^ before.keys():
            self.digest ^= hash64("dot", name, *dot.writer, dot.n)
        self._show(name, resolve(live) if live else None)
        if live:
            self._siblings[name] = live
        else:
            del self._siblings[name]
        self._changed[name] = None

    def raise_fence(self, name: str, incarnation: int) -> None:
        """Count the incarnations of the name up to this one as removed."""
        if incarnation > self.fences.get(name, 0):
            self.drop_fence(name)
            self.fences[name] = incarnation
            self._toggle_fence(name, incarnation)
            self._changed[name] = None
            self.set_siblings(name, self.siblings(name))

    def drop_fence(self, name: str) -> None:
        """Forget that incarnations of the name were removed."""
        if incarnation := self.fences.pop(name, 0):
            self._toggle_fence(name, incarnation)

    def _toggle_fence(self, name: str, incarnation: int) -> None:
        hashed = hash64("fence", name, incarnation)
        self.digest ^= hashed
        self.view ^= hashed

    def merge_claim(self, name: str, claim: Claim) -> bool:
        """Store a claim if it is higher than the stored claim; return whether it was stored."""
        if claim <= self._claims.get(name, _NO_CLAIM):
            return False
        self._claims[name] = claim
        self._changed[name] = None
        self._read_claim(name)
        return True

    def _show(self, name: str, entry: MemberEntry | None) -> None:
        """Set the resolved entry, and update what depends on it."""
        before = self._entries.pop(name, None)
        if entry is not None:
            self._entries[name] = entry
        new, old = (0 if version is None else version.incarnation for version in (entry, before))
        if new != old:
            self.view ^= (hash64("boot", name, old) if old else 0) ^ (hash64("boot", name, new) if new else 0)
        self._read_claim(name)

    def _read_claim(self, name: str) -> None:
        """Update the digest of claims with the current claim about ``name``.

        If too many claims are about names that are not visible, drop the oldest of those claims.
        """
        counted = self._counted.pop(name, None)
        if counted is not None:
            self.claims_digest ^= hash64("claim", name, *map(int, counted))
        if name in self._entries:
            self._strangers.pop(name, None)
            claim = self._counted[name] = self.claim(name)
            self.claims_digest ^= hash64("claim", name, *map(int, claim))
        elif name in self._claims:
            self._strangers[name] = None
            if len(self._strangers) > STRANGERS:
                oldest = next(iter(self._strangers))
                del self._strangers[oldest], self._claims[oldest]
