"""Which members may work together when a ring has several stores. Pure.

Two stores merge only if each has a quorum of its catalog in the ring. The replicas of a store without one may be arbitrarily
old, and merging them would bring back keys that were deleted long ago. Stores that have merged count as one.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from clusterkit.services.store.protocol.quorum import has_quorum


class StoreClaim(NamedTuple):
    """A member's statement of which store it has. ``name`` is the name of that member."""

    name: str
    stores: frozenset[str] = frozenset()
    """The store's identity, and the identities that were merged into it. Empty if the member knows no store."""
    stamp: int = 0
    voters: Sequence[str] = ()
    """The voters of the store's catalog at ``stamp``."""
    is_up: bool = True


class Screening(NamedTuple):
    """The result of `screen`: which other members this member must avoid because of their stores, and why."""

    hidden: frozenset[str] = frozenset()
    """The members that this member must not work with."""
    refused: tuple[str, ...] = ()
    """The running members, perhaps including this one, whose store lacks its quorum while another store has one."""
    foreign: frozenset[str] = frozenset()
    """The running members whose store differs from this member's."""
    missing: tuple[str, ...] = ()
    """The voters of this member's catalog that cannot be reached."""


def screen(me: StoreClaim, others: Sequence[StoreClaim], reachable: Collection[str]) -> Screening:
    """Decide which of the ``others`` the member ``me`` must not work with, if the ring has several stores.

    ``reachable`` has the replica ids that the member can reach, including its own.
    """
    claims = [claim for claim in (me, *others) if claim.stores]
    families = _families({claim.stores for claim in claims})
    if len(families) < 2:
        return Screening()
    groups = [[claim for claim in claims if claim.stores <= family] for family in families]
    voters = [tuple(max(group, key=lambda claim: claim.stamp).voters) for group in groups]
    quorate = {
        c.name for group, its in zip(groups, voters, strict=True) if has_quorum((its,), reachable) for c in group
    }
    lacking = [claim for claim in claims if claim.name not in quorate]
    refused = tuple(sorted(claim.name for claim in lacking if claim.is_up and quorate))
    if not me.stores:
        return Screening(frozenset(claim.name for claim in lacking if quorate), refused)
    place = next(place for place, family in enumerate(families) if me.stores <= family)
    own = {claim.name for claim in groups[place]}
    foreign = frozenset(claim.name for claim in claims if claim.is_up and claim.name not in own)
    if me.name in quorate:
        return Screening(frozenset(claim.name for claim in lacking), refused, foreign)
    # A member that publishes no store may follow the other one.
    hidden = frozenset(claim.name for claim in others if claim.name not in own and (foreign or claim.stores))
    return Screening(hidden, refused, foreign, tuple(voter for voter in voters[place] if voter not in reachable))


def _families(stores: Collection[frozenset[str]]) -> list[frozenset[str]]:
    """Merge the sets of store identities that overlap, and return the resulting disjoint sets."""
    families: list[frozenset[str]] = []
    for one in stores:
        related = [family for family in families if family & one]
        families = [*(family for family in families if not family & one), one.union(*related)]
    return families
