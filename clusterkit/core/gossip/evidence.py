"""Gathers the evidence that a node's ring is the whole cluster, without which the node may not create a store.

The facts come from the member list and from `clusterkit.core.gossip.seed_table`. `clusterkit.core.gossip.formation`
judges them.
"""

import logging
from collections.abc import Callable, Iterator

from clusterkit.base.contexts import contextmanager
from clusterkit.base.identity import NodeId, is_loopback
from clusterkit.core.gossip.discovery import GroupContacts
from clusterkit.core.gossip.formation import (
    SeedReport,
    count_machines,
    missing_machines,
    missing_seeds,
    missing_workers,
    overridden_seeds,
    rejecting_seeds,
    shared_address,
    stopped_seeds,
)
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.seeds import REVIEW_AFTER, SeedDialer
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.runtime import now

logger = logging.getLogger("clusterkit.ring")


class Evidence:
    """The evidence of one node. It outlives each stay in a ring, so it gets the current state through functions."""

    def __init__(
        self,
        kernel: Kernel,
        membership: Callable[[], Membership | None],
        live_nodes: Callable[[], list[NodeId]],
        dialer: Callable[[], SeedDialer],
        group: Callable[[], GroupContacts | None],
    ) -> None:
        self.reaches_storage: Callable[[], bool] = lambda: False
        """Whether this node has a database, or reaches a quorum of its ring's store."""
        self.may_be_known = bool(kernel.id.port)
        """Whether a running ring may know this node's address from an earlier process. Port 0 gives a new address."""
        self._kernel = kernel
        self._membership = membership
        self._live_nodes = live_nodes
        self._dialer = dialer
        self._group = group
        self._declarations = 0  # operators who are declaring this the first start of the cluster
        self._refusal = ""  # why the last join left this node outside a ring
        self._entered_at = 0.0  # when this node last entered a ring

    def note_entered(self) -> None:
        """Record that this node has entered a ring."""
        self._refusal, self._entered_at = "", now()

    def set_refusal(self, reason: str) -> None:
        """Record why a join has left this node outside a ring. The reason is empty if the program itself has left."""
        self._refusal = reason

    @property
    def unformed(self) -> str:
        """The reason why this node lacks evidence that its ring is the whole cluster, or "" if it has the evidence.

        This costs O(members + seeds).

        A seed that appears later with another cookie counts only for `rejection`. Otherwise one misconfigured machine
        would make all members of a ring that needs no store fail their readiness probes.
        """
        if self._membership() is None:
            return self._refusal

        # Rules 1 and 2 of `core.gossip.formation` always apply. An operator's declaration overrides the others.
        group = self._group()
        if group is not None and (waiting := missing_workers(group.unmet())):
            return waiting
        seeds = self._seed_reports()
        if rejection := rejecting_seeds([seed for seed in seeds or () if not seed.is_late]):
            return rejection
        if self._declarations:
            return ""

        # Rule 3 or 4. Members with the same address count as one machine, which may be why the rule fails.
        if (expected := self._kernel.config.expected_machines) is not None:
            missing = missing_machines(self._count_machines(), expected, seeds)
        else:
            missing = missing_seeds(seeds, trusts_refusals=self._trusts_refusals())
        if not missing:
            return ""
        return shared_address(self._live_nodes()) or missing

    @property
    def rejection(self) -> str:
        """Why seeds that refuse the cookie keep this node from creating a store. Empty if none does."""
        return rejecting_seeds(self._seed_reports())

    def _seed_reports(self) -> list[SeedReport] | None:
        if (running := self._membership()) is None:
            return None
        met = [member.node for member in running.members.values() if member.node.incarnation]
        return self._dialer().reports(met, running.ring.fence)

    @property
    def is_forced(self) -> bool:
        """Whether an operator or a setting says that this is the first start, even if the seeds are silent."""
        return bool(self._declarations) or self._kernel.config.expected_machines == 1

    @contextmanager
    def first_start(self) -> Iterator[None]:
        """Force a first start during a block."""
        self._declarations += 1
        try:
            yield
        finally:
            self._declarations -= 1

    def warn_if_forced(self) -> None:
        """Log a warning if the store is being created only by a forced first start, or despite many stopped seeds."""
        if self.is_forced and (doubt := overridden_seeds(self._seed_reports())):
            cause = (
                "an operator has asked for that"
                if self._declarations
                else "expected_machines is 1. Remove that setting after the first start of the cluster, or any new"
                " machine that cannot reach the others will serve an empty store"
            )
            logger.warning("node %s %s. It creates a store anyway, because %s", self._kernel.id.name, doubt, cause)
        elif (self._kernel.config.expected_machines or 0) > 1 and (doubt := stopped_seeds(self._seed_reports())):
            logger.warning(
                "node %s %s. It creates a store, because the expected machines have met and nothing is running at those"
                " seeds. If these machines were added to a stopped cluster, stop them, empty their state directories,"
                " and raise expected_machines above their number",
                *(self._kernel.id.name, doubt),
            )

    @property
    def isolation(self) -> str:
        """Why this node may be cut off from a cluster that it has never met. Empty if nothing suggests that."""
        return "" if self.reaches_storage() else self.unformed

    @property
    def awaits_callers(self) -> bool:
        """Whether this node has just started alone, at an address that the members of a running ring would soon dial.

        They dial their seeds and the members that are down, so a node without seeds waits too. The wait begins with the
        join, because a node refuses all members until then.
        """
        is_new = now() < self._entered_at + REVIEW_AFTER
        is_dialled = self._dialer().table.is_seed or (self.may_be_known and self._group() is None)
        return is_new and is_dialled and self._count_machines() == 1

    def _trusts_refusals(self) -> bool:
        """Return whether a seed that refuses connections is stopped, and not merely behind an unpublished port.

        Machines whose ports are not published all stay alone. On loopback, only ``listen`` can hide a port.
        """
        me, listening = self._kernel.id, self._kernel.links.acceptor.own_address
        return self._count_machines() > 1 or (is_loopback(me.host) and listening == (me.host, me.port))

    def _count_machines(self) -> int:
        # On loopback each port counts as a machine, but a child's port must not (rule 2 for children).
        running = self._membership()
        nodes = [node for node in self._live_nodes() if running and not running.members[node.name].parent]
        return count_machines(nodes, is_group=self._group() is not None)
