"""The operator's way to give up replicas that will not return."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from clusterkit.errors import ClusterError, NoQuorum
from clusterkit.runtime import now, until
from clusterkit.services.store.protocol.catalog import is_complete
from clusterkit.services.store.protocol.placement import CATALOG, USUAL_COPIES
from clusterkit.services.store.replication.bookkeeper import Bookkeeper
from clusterkit.services.store.replication.locator import Locator
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.replication.registrar import take_census
from clusterkit.services.store.routing.router import StoreRouter

_RETRY = 0.1  # seconds


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """What `Stores.recover` would give up. A plan is false if no partition is waiting."""

    partitions: tuple[int, ...] = ()
    """The partitions that have no quorum. Number 0 is the catalog, which records the others."""
    members: tuple[str, ...] = ()
    """The members that these partitions are waiting for."""
    replicas: tuple[str, ...] = ()
    """The replica ids of those members."""

    def __bool__(self) -> bool:
        return bool(self.replicas)


class Recovery:
    """Plans and carries out a recovery through one member."""

    def __init__(self, member: StoreMember, locator: Locator, router: StoreRouter, bookkeeper: Bookkeeper) -> None:
        self._member = member
        self._locator = locator
        self._router = router
        self._bookkeeper = bookkeeper

    async def plan(self) -> RecoveryPlan:
        """Return the partitions that are blocked, and the members and replicas that they wait for. Changes nothing."""
        member = self._member
        census = await take_census(member)
        view, parts = member.view, sorted(census.blocked)
        missing = [voter for part in parts for voter in census.tallies[part].missing()]
        if any(census.tallies[part].lost(view) for part in parts):
            missing += census.silent  # the partition may have moved to them
        if member.catalog is not None and member.catalog.term.number and not is_complete(member.catalog):
            missing += census.silent if parts or view.may_hide_quorum(census.silent, USUAL_COPIES) else []
        replicas = tuple(dict.fromkeys(replica for replica in missing if not view.is_reachable(replica)))
        return RecoveryPlan(tuple(parts), tuple(sorted({*map(view.member_of, replicas)})), replicas)

    async def recover(self, plan: RecoveryPlan, timeout: float) -> None:
        """Give up the replicas of a plan, and wait until its partitions have leaders. Raises `NoQuorum`."""
        deadline = now() + timeout
        self._bookkeeper.give_up(list(plan.replicas))
        waiting = list(plan.partitions)
        with suppress(TimeoutError):
            while waiting := await until(deadline, self._restart(waiting)):
                await until(deadline, asyncio.sleep(_RETRY))
            return
        silent = tuple(sorted({name for part in waiting for name in self._locator.waiting_for(part)}))
        others = f"; they are waiting for {', '.join(silent)}" if silent else ""
        raise NoQuorum(f"{len(waiting)} partitions still have no leader after {timeout:g} s{others}", silent=silent)

    async def _restart(self, parts: list[int]) -> list[int]:
        """Start elections for partitions, and return those that have no leader yet."""
        for part in parts:
            self._router.forget(part)
        await self._router.find(parts)
        try:
            await self._locator.partitions()
        except ClusterError:
            return parts or [CATALOG]
        return [part for part in parts if not self._router.knows(part)]
