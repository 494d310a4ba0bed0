"""Reports what happens when a ring has several stores: a member is refused, or two stores that both have keys are merged.

Before a member works with the members of another store, it notes whether it holds keys, and publishes that as
``brings``. Afterwards nobody could tell, because the keys of both stores are mixed.
"""

import asyncio
import logging

from clusterkit.runtime import Tasks, now
from clusterkit.services.store.protocol.catalog import MERGE, loss_key, losses_of
from clusterkit.services.store.protocol.events import CatalogChanged, Conflicted, ViewChanged
from clusterkit.services.store.protocol.fencing import count_keys
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.replication.bookkeeper import Bookkeeper
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.replication.presence import Brought

logger = logging.getLogger("clusterkit.store")

_POLL = 0.5  # seconds
_DELAY = 2.0  # seconds after which a refusal is logged, and a merge is recorded even if the catalog's leader has not
_PUBLISHED_FOR = 30.0  # seconds after the last meeting


class Meetings:
    """Follows what happens when the store of the member ``name`` meets another store."""

    def __init__(self, name: str, member: StoreMember, bookkeeper: Bookkeeper, tasks: Tasks) -> None:
        self._name = name
        self._member = member
        self._presence = member.presence
        self._bookkeeper = bookkeeper
        self._tasks = tasks
        self._filled: dict[frozenset[str], str] = {}  # the stores that had keys, each with a member that held some
        self._merged_at: dict[str, float] = {}  # by the name of the report
        self._recorded: set[str] = set()
        self._is_following = False
        self._last_seen = 0.0
        member.on(ViewChanged, self._view_changed)
        member.on(CatalogChanged, self._report_merge)
        member.on(Conflicted, self._conflicted)

    def _view_changed(self, _: object) -> None:
        presence, admission = self._presence, self._presence.admission
        foreign, stores = admission.screening.foreign, frozenset(presence.stores)
        entries = admission.entries.items()
        brought = {name: Brought(*entry.fields["brings"]) for name, entry in entries if "brings" in entry.fields}
        is_late = presence.brings is None and any(not stores.issuperset(its.stores) for its in brought.values())
        is_merging = not foreign <= admission.hidden

        # Publish what this member brings. Once the merge has begun, its replicas may have keys of the other store, so
        # an earlier answer is kept.
        if stores and (foreign or is_late):
            self._last_seen = now()
            own = presence.brings if presence.brings and frozenset(presence.brings.stores) == stores else None
            has_begun = any(its and its.is_merging and stores == set(its.stores) for its in (own, *brought.values()))
            has_keys = own.has_keys if own and has_begun else self._has_keys()
            self._bring(Brought(list(presence.stores), has_keys, is_merging or has_begun))
            if not self._is_following:
                self._is_following = True
                self._tasks.spawn(self._follow(), "meeting")

        # Note which stores had keys.
        if self._is_following:
            self._filled |= {frozenset(its.stores): name for name, its in brought.items() if its.has_keys}
            self._report_merge(None)

    def _has_keys(self) -> bool:
        return any(count_keys(replica) for part, replica in self._member.replicas.items() if part != CATALOG)

    def _bring(self, brought: Brought) -> None:
        self._presence.brings = brought
        self._presence.publish()
        if brought.has_keys:
            self._filled[frozenset(brought.stores)] = self._name

    def _conflicted(self, _: object) -> None:
        """Record after a conflict that this member's store has keys: its first key arrived as the merge began."""
        if (brought := self._presence.brings) is not None and not brought.has_keys:
            self._bring(brought._replace(has_keys=True))

    def _report_merge(self, _: object) -> None:
        if not self._filled:
            return
        member, stores = self._member, self._presence.stores
        merged = [one for one in self._filled if one.issubset(stores)]
        if not any(one.isdisjoint(other) for one in merged for other in merged):
            return
        subject, names = f"{stores[0]}.{len(stores)}", tuple(sorted({self._filled[one] for one in merged}))
        if subject not in self._merged_at:
            self._merged_at[subject] = now()
            logger.error(
                "separate stores that had keys are merged (those of %s): a key that both have now has the later value, and"
                " keys that one had deleted may be back; `clusterkit store recover --acknowledge` clears this from the status",
                ", ".join(names),
            )
        if loss_key(MERGE, subject) in losses_of(member.catalog):
            self._recorded.add(subject)
        if subject not in self._recorded and (CATALOG in member.leaders or now() >= self._merged_at[subject] + _DELAY):
            self._recorded.add(subject)
            self._bookkeeper.report(MERGE, subject, 0, names)

    async def _follow(self) -> None:
        presence, admission = self._presence, self._presence.admission
        accepted_at, logged = now(), tuple[str, ...]()
        while now() < self._last_seen + _PUBLISHED_FOR:
            await asyncio.sleep(_POLL)
            self._report_merge(None)
            self._last_seen = now() if admission.screening.foreign else self._last_seen
            if not (refused := admission.screening.refused):
                accepted_at, logged = now(), ()
            elif refused != logged and now() >= accepted_at + _DELAY:
                logged = refused
                others = (
                    f"refused because they have another store, without its quorum: {', '.join(refused)}; see their logs"
                )
                logger.error("%s", self._member.refusal or others)
        self._is_following, presence.brings = False, None
        self._filled.clear()
        presence.publish()
