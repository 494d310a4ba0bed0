"""The vector clock of a partition stays small however often the partition continues without a quorum."""

import pytest

from clusterkit.services.store.protocol.events import Forced
from clusterkit.services.store.protocol.history import MAX_BRANCHES
from tests.unit.store.protocol.cluster import A, B, C, Cluster

TIMES = 2 * MAX_BRANCHES


def force(cluster, others):
    """Let the replica of a continue without the others, and give it two new ones."""
    cluster.stop(*others[:2])
    cluster.gossip(given_up=(*cluster.belief.given_up, *others[:2]))
    cluster.run(3.0)
    del others[:2]


@pytest.mark.slow
def test_old_branches_without_values_are_forgotten_and_their_replicas_still_merge():
    others = [B, C, *(f"n{number}/d00000001" for number in range(2 * TIMES + 2))]
    cluster = Cluster(A, *others).create(A, B, C)
    cluster.put("first")
    for number in range(TIMES):
        if number == 1:
            forgotten, branch = others[0], cluster.replica(A).term.branch
        cluster.put("counter", b"%d" % number)
        force(cluster, others)
    assert len(cluster.seen(Forced)) == TIMES
    clock = cluster.replica(A).clock
    assert len(clock) == 2 * (MAX_BRANCHES + 1)
    assert ("first" in clock, branch in clock) == (True, False)

    cluster.start(forgotten)
    cluster.run()
    assert (cluster.get("first"), cluster.get("counter")) == (b"1", b"%d" % (TIMES - 1))
    assert branch in cluster.replica(cluster.leader()).clock
