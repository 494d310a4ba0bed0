"""Finds the leader of a partition for a member that asks, and starts an election if this member is the one to lead it."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from clusterkit.core.actors.running.host import Host
from clusterkit.errors import ClusterError, NoQuorum
from clusterkit.runtime import Tasks, now
from clusterkit.services.store.protocol.catalog import first_record, records_of, unpack_record
from clusterkit.services.store.protocol.entries import ReplicaSets
from clusterkit.services.store.protocol.events import PartitionSeed
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.quorum import has_all_survivors, name_of, voters_of
from clusterkit.services.store.protocol.tally import VoteTally
from clusterkit.services.store.replication.arrivals import Arrivals
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.replication.server import StoreServer
from clusterkit.services.store.routing.router import StoreRouter

_CATALOG_TIMEOUT = 3.5  # seconds, which allow for a census of a small ring
_HOLD = 5.0  # seconds for which a member that is still connecting keeps a claim waiting
_CREATOR_TIMEOUT = 1.0  # seconds after which a node without seeds stops waiting for another member to create the store


class Locator:
    """Answers `StoreServer.claim`, and calls the leader of the catalog."""

    def __init__(self, node: Host, member: StoreMember, router: StoreRouter, arrivals: Arrivals, tasks: Tasks) -> None:
        self._ring = node.ring
        self._member = member
        self._router = router
        self._arrivals = arrivals
        self._tasks = tasks
        self._registering: dict[int, asyncio.Task[dict[int, PartitionSeed]]] = {}
        self._catalog_silent: tuple[str, ...] = ()  # whom the catalog's leader was waiting for when it last failed
        self._create_at: float | None = None
        self._has_proposed = False  # the creation of the store

    @property
    def knows_store(self) -> bool:
        """Whether this member knows that its ring has a store."""
        return bool(self.config(CATALOG) or self._member.presence.hints())

    @property
    def unformed(self) -> str:
        """Why this member may not create a store although there is none. Empty if a store exists or may be created."""
        if self.knows_store:
            return ""
        return self._ring.rejection or self._ring.unformed

    async def claim(self, parts: Sequence[int], *, insist: bool) -> list[str]:
        """Find or elect a leader for each of ``parts``, and return the names of the members in the same order.

        Each name identifies the leader or the member to ask next, and is empty if there is no such member. The
        caller passes ``insist`` when members have referred it to each other in a circle. This member then campaigns out
        of turn.
        """
        member = self._member
        if not await self._is_prepared(parts):
            return [""] * len(parts)
        insist = insist or (CATALOG in parts and self._must_create())
        leaders = {part: self._next(part, insist=insist) for part in parts}
        if own := [part for part, leader in leaders.items() if not leader]:
            seeds = await self._seeds(own)
            for part, seed in list(seeds.items()):
                voters = member.view.reachable(voters_of(seed.statuses[0].sets)) if seed.may_create else []
                if voters and member.me not in voters and not insist:
                    leaders[part] = voters[0]
                    del seeds[part]
            leaders |= await member.campaign(seeds)
        return [self._name(part, leaders[part]) for part in parts]

    async def _is_prepared(self, parts: Sequence[int]) -> bool:
        """In a large ring that is starting, wait until a campaign for new partitions can succeed.

        Return whether such a campaign can succeed now. A campaign needs this member's connections, and a store. `claim`
        waits here, because hundreds of claims that failed immediately would be repeated several times a second.
        """
        if self._arrivals.scale == 1 or any(map(self._has_term, parts)):
            return True
        if not await self._arrivals.wait(_HOLD):
            return False
        return CATALOG in parts or self.knows_store or bool(await self._router.leader(CATALOG))

    def _has_term(self, part: int) -> bool:
        return (replica := self._member.replicas.get(part)) is not None and replica.term.number > 0

    def _must_create(self) -> bool:
        """Return whether this member should create the store out of turn.

        The member whose turn it is may be waiting for its seeds, or in a large ring for its connections. A node without
        seeds, or with a forced first start, need not wait for seeds.
        """
        ring = self._ring
        is_special = ring.is_forced or not (ring.has_seeds or ring.is_group)
        if not is_special or self.knows_store or self.unformed:
            return False
        self._create_at = self._create_at or now() + _CREATOR_TIMEOUT
        return now() >= self._create_at + self._arrivals.lag

    def _name(self, part: int, leader: str) -> str:
        member = self._member
        is_stale = leader == member.me and part not in member.leaders
        return "" if is_stale or not leader else member.view.member_of(leader)

    def _next(self, part: int, *, insist: bool) -> str:
        """Return the leader of ``part``, or else a campaigning replica, or else the replica whose turn it is.

        The result is empty if this member should campaign itself.
        """
        member = self._member
        if leader := member.machine.leader_of(part) or (not insist and member.machine.candidate_of(part, member.now())):
            return leader
        # A stalled disk cannot save a promise, so name the next voter. That voter names this member back, until it is
        # asked to insist.
        if member.is_stalled and len(order := self._turns(part)) > 2:
            following = order.index(member.me) + 1 if member.me in order else 0
            return order[following % len(order)]
        replica = member.replicas.get(part)
        if insist or (replica is not None and replica.term.leader == member.me and not replica.is_released):
            return ""
        order = self._turns(part)
        return order[0] if order and order[0] != member.me else ""

    def _turns(self, part: int) -> Sequence[str]:
        """Return the replicas in the order in which they should campaign."""
        member = self._member
        return member.view.reachable(voters_of(self.config(part))) or member.machine.context.wanted(part, ())

    def config(self, part: int) -> ReplicaSets:
        """Return the latest configuration of a partition that this member knows; empty if it knows none."""
        member = self._member
        own = [replica.status] if (replica := member.replicas.get(part)) is not None else []
        return VoteTally({}, [*own, *records_of(member.catalog, part)]).sets

    def lacks_quorum(self, part: int) -> bool:
        """Return whether a partition waits for replicas that cannot be reached, as far as this member knows."""
        view, sets = self._member.view, self.config(part)
        return bool(sets) and not has_all_survivors(sets, view.reachable(voters_of(sets)), view.is_lost)

    async def _seeds(self, parts: Sequence[int]) -> dict[int, PartitionSeed]:
        """Return a `PartitionSeed` for each of ``parts``, made from the catalog's records.

        The catalog's leader is asked about the partitions in which this member has no term.
        """
        member = self._member
        seeds = {part: PartitionSeed(records_of(member.catalog, part)) for part in parts}
        if CATALOG in seeds:
            seeds[CATALOG] = self._catalog_seed()
        running = member.machine.elections.candidates  # a campaign joins these, whatever its seed
        unknown = [part for part in parts if part != CATALOG and not (self._has_term(part) or part in running)]
        if new := [part for part in unknown if part not in self._registering]:
            self._registering |= dict.fromkeys(new, self._tasks.spawn(self._register(new), "register"))
        for registering in dict.fromkeys(self._registering[part] for part in unknown):
            seeds |= {part: seed for part, seed in (await asyncio.shield(registering)).items() if part in seeds}
        return seeds

    async def _register(self, parts: Sequence[int]) -> dict[int, PartitionSeed]:
        """Ask the catalog's leader for the records of partitions, on behalf of all claims that arrive meanwhile."""
        try:
            answers = await self._call_catalog(StoreServer.register, *parts)
        except ClusterError:
            return {}  # a partition that exists does not depend on the catalog
        finally:
            for part in parts:
                del self._registering[part]
        found = {part: [*map(unpack_record, packed)] for part, packed in zip(parts, answers, strict=True)}
        return {
            part: PartitionSeed(records, may_create=bool(records) and not any(record.knows for record in records))
            for part, records in found.items()
        }

    def _catalog_seed(self) -> PartitionSeed:
        """Return a seed with the first configuration of the catalog, or an empty seed if no store may be created now.

        `clusterkit.core.gossip.formation` says when a store may be created. The configuration has the proposed voters,
        and all members of the ring as a second set. So the creation is committed on a majority of the ring before
        anything is written, and any later attempt to create a store meets a member that knows of this store.
        """
        member, ring = self._member, self._ring
        if self.knows_store or ring.exclusion or ring.has_former_ring or self.unformed:
            return PartitionSeed()
        if ring.awaits_seeds or ring.awaits_callers:  # they may have a store
            return PartitionSeed()
        everyone = tuple(peer.replica for peer in member.view.keepers)
        voters = member.machine.context.wanted(CATALOG, ())
        if not voters and member.presence.is_leaving and not member.presence.is_spare:
            voters = (member.me,)
        if voters and not self._has_proposed:
            self._has_proposed = True
            ring.warn_if_forced()
        return PartitionSeed([first_record("", voters)._replace(sets=(voters, everyone))], may_create=bool(voters))

    async def partitions(self, replica: str = "") -> list[int]:
        """Ask the catalog's leader for all partitions, or only for those that list ``replica`` as a voter.

        Raises `ClusterError`.
        """
        parts: list[int] = await self._call_catalog(StoreServer.partitions, replica)
        return parts

    async def _call_catalog(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Call the catalog's leader once, creating the store if there is none. Raises `ClusterError`."""
        if not (name := await self._router.leader(CATALOG)):
            raise NoQuorum("the catalog of the store has no leader", silent=self.waiting_for(CATALOG))
        try:
            answer = await self._member.calls.call(name, method, _CATALOG_TIMEOUT * self._arrivals.scale, *arguments)
        except ClusterError as error:
            self._router.forget(CATALOG)
            self._catalog_silent = error.silent if isinstance(error, NoQuorum) else (name,)
            raise
        self._catalog_silent = ()
        return answer

    @property
    def exclusion(self) -> str:
        """Why this node cannot use the store that it knows, however long it waits. Empty if it can."""
        ring, member = self._ring, self._member
        if not ring.id and (ring.exclusion or not member.view.reaches_quorum(self.config(CATALOG))):
            return "this node is no longer in its ring"
        return member.refusal

    def remedy(self, part: int) -> str:
        """Return advice for the operator if a partition cannot recover even when all members of the ring run.

        The advice begins with ". ", so that it can be appended to an error message. It is empty in all other cases.
        """
        view, sets = self._member.view, self.config(part) or self.config(CATALOG)
        absent = [voter for voter in voters_of(sets) if voter not in view.peers and not view.is_lost(voter)]
        if failed := view.failed_holders(map(name_of, absent)):
            return f". The disk of {', '.join(failed)} is full or cannot be used: repair it, and restart that member"
        emptied = [name for name in map(name_of, filter(view.is_durable, absent)) if view.reaches_member(name)]
        gone = [voter for voter in absent if name_of(voter) not in self._ring]
        is_blocked = not has_all_survivors(sets, voters_of(sets).keys() - gone, view.is_lost)
        names = ", ".join(dict.fromkeys(map(name_of, gone)))
        if self._ring.departure.has_left(self.waiting_for(part)):
            verb = "meet with the address of a member" if self._ring.id else "join with a member as the seed"
            return f". That is because this node is no longer in the ring of the replicas: call ring.{verb}"
        holders = {peer.name: peer.replica for peer in view.keepers if peer.is_durable}
        # Machines with one host name get their names in the order in which they start.
        if taken := [name for name in emptied if name in holders and name_of(holders[name]) != name]:
            return (
                f". The replicas are in the state directory of another member that was named {', '.join(taken)}: start"
                " the machines that are stopped. Only if that directory is gone, run `clusterkit store recover` to"
                " continue without the data in it"
            )
        if emptied:
            is_blocked = not has_all_survivors(sets, voters_of(sets).keys() - absent, view.is_lost)
            return (
                f". {', '.join(emptied)} no longer has the state directory with the replicas"
                f"{', so waiting will not help' if is_blocked else ''}: start it with that directory,"
                " or run `clusterkit store recover` to continue without the data in it"
            )
        if is_blocked and any(map(view.is_durable, gone)):
            return (
                f". The ring no longer has {names}: start them with their state directories, or meet them if they are"
                " running. If the directories are gone, waiting will not help: run `clusterkit store recover` to"
                " continue without the data in them"
            )
        if is_blocked:
            return (
                f". The ring has removed {names}, so waiting will not help, unless they still run behind a network split:"
                " run `clusterkit store recover` or node.store.recover() to continue without the data in their memory"
            )
        return ""

    def waiting_for(self, part: int) -> tuple[str, ...]:
        """Return the members without which a partition cannot be used, as far as this member knows."""
        member, view = self._member, self._member.view
        sets = self.config(part)
        if not sets and part != CATALOG:
            return self.waiting_for(CATALOG)
        replicas = [*member.machine.elections.missing.get(part, ()), *(voters_of(sets) or view.silent(()))]
        names = [view.member_of(replica) for replica in replicas if not view.is_reachable(replica)]
        return tuple(dict.fromkeys(names or (self._catalog_silent if part == CATALOG else ())))
