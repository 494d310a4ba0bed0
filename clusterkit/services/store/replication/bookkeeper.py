"""Keeps the catalog, the ring's entries and this member's replicas in step with each other, in the background."""

import asyncio
import logging
from collections.abc import Iterator

from clusterkit.base.backoff import Backoff
from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import Member
from clusterkit.core.kernel.events import StoreDataLoss
from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, entropy, now, wait_for_event, wall_time
from clusterkit.services.store.protocol import catalog
from clusterkit.services.store.protocol.entries import ReplicaSets
from clusterkit.services.store.protocol.events import (
    CatalogChanged,
    Departed,
    Discovered,
    Forced,
    Forget,
    InviteReplicas,
    ViewChanged,
)
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.quorum import voters_of
from clusterkit.services.store.protocol.records import pack_rows
from clusterkit.services.store.replication.file_changes import FORMER, change_ring, file_of_ring, is_continued
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.replication.presence import RETIRED_AFTER, StoreHint
from clusterkit.services.store.replication.registrar import Registrar
from clusterkit.services.store.routing.router import StoreRouter

logger = logging.getLogger("clusterkit.store")

LOSS_SHOWN = 86_400.0  # seconds for which the loss of a quorum fails the status, unless it is acknowledged
_GATHER = 0.1  # seconds in which changes are taken together
_FIRST_RETRY, _LAST_RETRY = 0.5, 10.0  # seconds
_TIMEOUT = 2.0  # seconds
_STARTING = 10.0  # seconds
_PUBLISHERS = 16  # members that publish the store, besides the voters of the catalog
_GIVEN_UP_FOR = 30.0  # seconds, at least


class Bookkeeper:
    """The background work of one member on the catalog and on its ring entry.

    Nothing here is needed for safety: records are hints for finding replicas, and reports for the operator.
    """

    def __init__(
        self, node: Host, member: StoreMember, router: StoreRouter, registrar: Registrar, tasks: Tasks
    ) -> None:
        self.losses = 0
        """How many partitions this member has continued without a quorum, so that writes may be lost."""
        self.unrecorded: dict[str, catalog.Loss] = {}
        """The losses that are not in the catalog yet."""

        self._node = node
        self._member = member
        self._router = router
        self._registrar = registrar
        self._tasks = tasks

        self._is_due = asyncio.Event()
        self._forced: list[Forced] = []
        self._ring_id = ""
        self._is_starting = self._is_publisher = False
        self._published: set[str] = set()  # the stores that reachable members publish
        self._started: dict[int, ReplicaSets] = {}  # the first records whose partitions are known to have begun

        member.on(ViewChanged, self._view_changed)
        member.on(CatalogChanged, self._catalog_changed)
        member.on(Forced, self._note_loss)
        node.ring.own_metadata.removed = self._removed
        tasks.spawn(self._run(), "bookkeeper")
        tasks.spawn(self._notice_retirements(), "retirements")
        self._view_changed(None)  # so that the first entry that this member publishes has the store already
        if member.presence.hint is None:
            self._is_starting = True
            tasks.spawn(self._end_start(), "start")

    # -- the store's identity

    def _view_changed(self, _: object) -> None:
        member, ring_id = self._member, self._node.ring.id
        former = catalog.text_of(member.catalog, catalog.RING) or self._ring_id
        if ring_id and former != ring_id:
            self._change_ring(former, ring_id)
        self._ring_id = ring_id or self._ring_id
        hints, own = member.presence.hints(), member.presence.hint
        if member.failure is not None and own is not None and own.ring in ("", ring_id):
            hints.append(own)  # its failed disk may be the only one that knows the store
        if hints:
            latest = max(hints, key=lambda hint: hint.stamp)
            member.step(Discovered(latest.store, (tuple(latest.voters),), latest.stamp))
        self._published = {hint.store for hint in member.presence.hints(reachable=True)}
        self._is_publisher = sum(other < member.me for other in member.view.reachable(member.view.peers)) < _PUBLISHERS
        if member.presence.is_leaving and not ring_id:
            member.presence.is_leaving = False  # it has left, and may join again
            member.step(Departed())
            member.update_view()
        self._catalog_changed(None)

    def _change_ring(self, former: str, ring_id: str) -> None:
        """Stop using the store of the ``former`` ring, now that this member is in the ring ``ring_id``.

        A member that was among the last voters of that store keeps the store, and brings it into the new ring.
        """
        member, file, path = self._member, self._member.file, self._node.ring.state_directory.path
        is_voter = any(member.me in voters_of(r.sets) for r in member.replicas.values() if r.term.number)
        if (member.machine.duties or is_voter) and not (path is not None and is_continued(path, member.me)):
            return

        # Replicas in memory are forgotten. A file is set aside, or exchanged for the one that was kept for the new
        # ring.
        if file is None or path is None:
            if former:
                logger.info(
                    "this node has left ring %s for ring %s, and forgets the store of the first", former, ring_id
                )
                self._ring_id = ring_id
                member.step(Forget())
        elif ring_id != self._ring_id and (former or file_of_ring(path, ring_id)):
            if former:
                logger.warning(
                    "this node has left ring %s for ring %s; its replicas stay in %s until it returns",
                    former,
                    ring_id,
                    path / FORMER,
                )
            member.suspend()
            self._tasks.spawn(change_ring(self._node, member, file, former, ring_id), "change ring")

    def _catalog_changed(self, _: object) -> None:
        """Publish the store. A new entry is a message to every member, so only voters publish each new configuration."""
        member, presence = self._member, self._member.presence
        self._is_due.set()
        if (stores := catalog.stores_of(member.catalog)) != presence.stores:
            presence.stores = stores
            presence.publish()
        hint, old = self._hint(), presence.hint
        self._node.ring.state_directory.note_stores(stores or (() if hint is None else (hint.store,)))
        if hint is not None and old is not None and hint[:2] == old[:2]:
            is_same_kind = any(map(member.view.is_durable, hint.voters)) == any(map(member.view.is_durable, old.voters))
            if hint.voters == old.voters or (member.me not in hint.voters and is_same_kind):
                return
        if hint is not None and old is None and self._may_publish_later(hint):
            return
        if hint != old:
            presence.hint = hint
            presence.publish()

    def _may_publish_later(self, hint: StoreHint) -> bool:
        """Return whether this member may leave it to others to publish the store, for now.

        Members that start together are busy. In a large ring, it is enough if the catalog's voters and the first 16
        members by name publish.
        """
        member = self._member
        if member.me in hint.voters or (self._is_publisher and not self._is_starting):
            return False
        return hint.store in self._published or (self._is_starting and not self._is_publisher)

    async def _end_start(self) -> None:
        await asyncio.sleep(_STARTING)
        self._is_starting = False
        self._catalog_changed(None)

    def _hint(self) -> StoreHint | None:
        replica = self._member.catalog
        if replica is None or not replica.sets:
            return None
        store = catalog.text_of(replica, catalog.STORE) if replica.term.number else replica.term.branch
        ring, stamp = catalog.text_of(replica, catalog.RING), replica.last.stamp or replica.clock.get(store)
        return StoreHint(store, ring or self._ring_id, stamp, list(replica.sets[-1])) if store else None

    # -- giving up replicas

    def _removed(self, removed: Member) -> None:
        self.give_up([self._member.presence.replica_of(removed)])

    def give_up(self, replicas: list[str]) -> None:
        """Tell all members that partitions need not wait for ``replicas``, until those replicas return."""
        self._member.presence.given_up.update(dict.fromkeys(replicas, now()))
        self._member.update_view()

    def _withdraw_given_up(self) -> bool:
        """Stop publishing the given-up replicas that have returned, or that no configuration lists any more.

        Return whether any given-up replicas are still published.
        """
        member, given_up = self._member, self._member.presence.given_up
        if given_up:
            parts = catalog.recorded_parts(member.catalog)
            statuses = [record for part in parts for record in catalog.records_of(member.catalog, part)]
            statuses += [replica.status for part, replica in member.replicas.items() if part in member.machine.duties]
            statuses += [member.catalog.status] if member.catalog is not None else []
            named = {voter for status in statuses for voter in voters_of(status.sets)}
            for replica, since in list(given_up.items()):
                if member.view.is_reachable(replica) or (replica not in named and now() > since + _GIVEN_UP_FOR):
                    del given_up[replica]
                    member.update_view()
        return bool(given_up)

    async def _notice_retirements(self) -> None:
        """Build a new view now and then while a voter is away, because no event tells when it counts as retired."""
        member = self._member
        while True:
            await asyncio.sleep(RETIRED_AFTER / 6)
            configurations = {leader.replica.sets for leader in member.leaders.values()}
            configurations.add(() if member.catalog is None else member.catalog.sets)
            if any(member.view.is_away(voter) for sets in configurations for voter in voters_of(sets)):
                member.update_view()

    def _note_loss(self, forced: Forced) -> None:
        if not self._forced:
            self._node.kernel.loop.call_soon(self._report_loss)
        self._forced.append(forced)

    def _report_loss(self) -> None:
        every, self._forced = self._forced, []
        forced = [one for one in every if not one.is_complete]
        names = tuple(sorted({self._member.view.member_of(replica) for one in forced or every for replica in one.lost}))
        if not forced:
            logger.info("%d partitions continue without %s, with all their writes", len(every), ", ".join(names))
            return
        self.losses += len(forced)
        logger.error(
            "the store continues without a quorum in %d of its partitions, because the replicas of %s are"
            " gone: acknowledged writes may be lost",
            len(forced),
            ", ".join(names),
        )
        self.report(catalog.NO_QUORUM, entropy(6).hex(), len(forced), names)

    def report(self, cause: str, subject: str, partitions: int, names: tuple[str, ...]) -> None:
        """Record a loss in the catalog, replacing any loss with the same cause and subject.

        Unless the cause is a merge, the program also gets a `StoreDataLoss` event.
        """
        self.unrecorded[catalog.loss_key(cause, subject)] = catalog.new_loss(cause, wall_time(), partitions, names)
        self._is_due.set()
        if cause != catalog.MERGE:
            self._node.kernel.events.notify(StoreDataLoss(partitions, names))

    # -- the catalog

    async def _run(self) -> None:
        delays = Backoff(_FIRST_RETRY, _LAST_RETRY)
        while True:
            await self._is_due.wait()
            await asyncio.sleep(_GATHER)
            self._is_due.clear()
            results = await asyncio.gather(self._record(), self._lead(), return_exceptions=True)
            for result in results:
                if isinstance(result, Exception) and not isinstance(result, ClusterError):
                    logger.error("the catalog of the store could not be updated", exc_info=result)
            if self._withdraw_given_up() or any(results):
                await wait_for_event(self._is_due, delays.next())
                self._is_due.set()
            else:
                delays.reset()

    async def _record(self) -> bool:
        """Write the unrecorded losses, and the configurations of the partitions that this member leads, to the catalog.

        Return whether any of these records remain to be written.
        """
        if not self._member.catalog and not self._node.ring.id:
            return False  # stored data without a catalog gets one when the node is in its ring, or is used

        # The losses come first among the operations, so that their results can be told from the others below.
        losses = list(self.unrecorded.items())
        operations = [
            KeyOperation(
                "put", CATALOG, key, pack_rows(*loss[:3]), LOSS_SHOWN if loss.cause == catalog.NO_QUORUM else None
            )
            for key, loss in losses
        ]
        operations += self._outdated_records()
        if not operations:
            return False

        if not await self._router.leader(CATALOG):
            return True
        deadline = now() + _TIMEOUT
        results = await asyncio.gather(
            *(self._router.try_again(operation, deadline, None) for operation in operations), return_exceptions=True
        )

        for (key, _), result in zip(losses, results, strict=False):
            if not isinstance(result, BaseException):
                self.unrecorded.pop(key, None)
        return any(isinstance(result, BaseException) for result in results)

    def _outdated_records(self) -> Iterator[KeyOperation]:
        member = self._member
        for part, leader in list(member.leaders.items()):
            status = leader.replica.status
            if part == CATALOG or not leader.is_configured or len(status.sets) > 1:
                continue
            records = catalog.records_of(member.catalog, part)
            if not records and member.catalog is not None and catalog.is_complete(member.catalog):
                continue  # the record is still on its way to this member
            if [(record.term.branch, record.sets) for record in records] == [(status.term.branch, status.sets)]:
                continue
            if foreign := [r for r in records if r.term.branch != status.term.branch and not status.supersedes(r)]:
                member.step(InviteReplicas(part, [voter for record in foreign for voter in voters_of(record.sets)]))
            yield KeyOperation("put", CATALOG, catalog.record_key(part), catalog.pack_record(status.tombstone()))

    async def _lead(self) -> bool:
        """Start elections for the partitions in which no replica would campaign by itself. Return whether to try again.

        These are the new partitions, and the partitions in which all voters of a set are lost. Only the catalog's
        leader starts their elections. Any other member starts only the catalog's election, if the catalog has lost all
        voters of a set.
        """
        member = self._member
        if CATALOG not in member.leaders:
            sets = member.catalog.sets if member.catalog is not None else ()
            if not self._is_abandoned(sets):
                return False
            await self._router.find([CATALOG])  # the last known leader may be running under another replica id
            return not self._router.knows(CATALOG)
        census = await self._registrar.prepare()
        orphans = {
            part: record.sets
            for part in catalog.recorded_parts(member.catalog)
            for record in catalog.records_of(member.catalog, part)[:1]
            if self._is_abandoned(record.sets) or not (record.knows or self._started.get(part) == record.sets)
        }
        await self._router.find(orphans)
        self._started |= {part: sets for part, sets in orphans.items() if self._router.knows(part)}
        return not all(map(self._router.knows, orphans)) or census is not None

    def _is_abandoned(self, sets: ReplicaSets) -> bool:
        return any(all(map(self._member.view.is_lost, voters)) for voters in sets)
