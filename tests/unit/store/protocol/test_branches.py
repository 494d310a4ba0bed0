"""Continuing without a quorum, and merging the branches afterwards."""

import pytest

from clusterkit.services.store.protocol.entries import Term
from clusterkit.services.store.protocol.events import Campaign, Conflicted, Forced, InviteReplicas, PartitionSeed
from clusterkit.services.store.protocol.messages import Download, Prepare
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.protocol.placement import CATALOG, View
from tests.unit.store.protocol.cluster import PART, A, B, Belief, C, Cluster, D, E, F, X, Y, Z


@pytest.fixture
def cluster():
    cluster = Cluster(A, B, C, D, E, F).create(A, B, C)
    cluster.put("ada")
    return cluster


def give_up(cluster, *members):
    cluster.stop(*members)
    cluster.gossip(given_up=members)


def two_rings(first, second, part=PART):
    """Return two rings that have each created a partition and written to it, and do not know of each other."""
    cluster = Cluster(*first, *second)
    for ring, value in ((first, b"1"), (second, b"2")):
        for member in ring:
            cluster.act(member, "see", Belief(ring))
        record = cluster.replica(ring[0], part).status._replace(term=Term(0, "", ring[0]), sets=(ring[:3],))
        cluster.step(ring[0], Campaign({part: PartitionSeed([record], may_create=True)}, "token"))
        cluster.run(1.0)
        cluster.submit(ring[0], *(KeyOperation("put", part, key, value) for key in ("both", ring[0])))
        cluster.run(1.0)
    return cluster


# -- without a quorum


def test_memory_replicas_continue_from_the_survivor_when_the_others_have_ended():
    cluster = Cluster(X, Y, Z).create(X, Y, Z)
    cluster.put("ada")
    cluster.stop(X, Y)
    cluster.run()
    assert cluster.leaders() == []
    cluster.gossip(ended=(X, Y))
    cluster.run()
    assert cluster.seen(Forced) == [Forced(PART, (X, Y))]
    assert cluster.get("ada") == b"1"
    assert cluster.replica(Z).term.branch != "first"


def test_memory_replicas_wait_while_a_silent_disk_may_have_the_partition():
    cluster = Cluster(X, Y, Z, A)
    cluster.stop(A)
    cluster.create(X, Y, Z)
    cluster.stop(X, Y)
    cluster.gossip(ended=(X, Y))
    cluster.run()
    assert cluster.leaders() == []
    assert cluster.machine(Z).elections.missing == {PART: [A]}


def test_a_member_that_asks_for_five_copies_still_waits_while_two_silent_members_may_be_a_quorum(monkeypatch):
    """A leader that ignores the setting may have moved the partition to three of the other members."""
    others = [f"{name}/m1" for name in "stuv"]
    cluster = Cluster(X, Y, Z, *others).create(X, Y, Z)
    cluster.stop(X, Y, *others[:2])
    monkeypatch.setattr(View, "raised", lambda *_: 5)
    cluster.gossip(ended=(X, Y))
    cluster.run()
    assert cluster.leaders() == []


def test_disks_continue_only_when_an_operator_gives_the_others_up(cluster):
    give_up(cluster, A, B)
    cluster.run()
    assert cluster.seen(Forced) == [Forced(PART, (A, B))]
    assert cluster.get("ada") == b"1"
    assert cluster.replica(C).sets == ((C, D, E),)


def test_one_replica_of_two_has_every_committed_write():
    cluster = Cluster(X, Y).create(X, Y)
    cluster.put("ada")
    cluster.stop(X)
    cluster.gossip(ended=(X,))
    cluster.run()
    assert (cluster.get("ada"), cluster.seen(Forced)) == (b"1", [Forced(PART, (X,), is_complete=True)])


def test_giving_up_a_minority_forces_nothing(cluster):
    give_up(cluster, A)
    cluster.run()
    assert (cluster.get("ada"), cluster.seen(Forced)) == (b"1", [])


def test_nothing_is_forced_if_no_member_accepts_replicas(cluster):
    give_up(cluster, A, B)
    cluster.gossip(leaving=(C, D, E, F))
    cluster.run()
    assert cluster.leaders() == []


def test_a_view_that_changes_during_the_election_does_not_leave_the_partition_without_voters(cluster):
    give_up(cluster, A, B)
    cluster.hold("save", sender=C)
    cluster.campaign(C)
    cluster.gossip(leaving=(C, D, E, F))
    cluster.resume()
    assert cluster.get("ada") == b"1"


def test_a_tombstone_continues_from_older_data_that_a_leaver_has_retained():
    cluster = Cluster(A, B, C, D, E, F)
    cluster.gossip(leaving=(D, E, F))
    cluster.create(A, B, C).put("ada")
    cluster.gossip(leaving=(A, D, E, F))
    cluster.run()
    cluster.stop(A)
    cluster.gossip(order=(D, E, F, B, C, A), leaving=())
    cluster.run()
    give_up(cluster, D, E, F)
    cluster.start(A)
    assert cluster.campaign(B) == B
    assert cluster.get("ada") == b"1"


# -- merging


def test_returning_replicas_bring_back_the_writes_that_were_given_up(cluster):
    cluster.put("deleted")
    cluster.stop(C)
    cluster.put("both", b"old branch")
    cluster.put("bob")
    give_up(cluster, A, B)
    cluster.start(C)
    cluster.run()
    cluster.put("both", b"new branch")
    cluster.decide(KeyOperation("delete", PART, "deleted"))
    cluster.start(A, B)
    cluster.run(30.0)
    assert cluster.values(cluster.leader()) == {"ada": b"1", "bob": b"1", "both": b"new branch"}
    [conflict] = cluster.seen(Conflicted)
    assert (conflict.key, [sibling.packed for sibling in conflict.entry.siblings]) == ("both", [b"old branch"])


def test_forced_branch_without_data_does_not_delete_the_lost_keys_on_merge(cluster):
    cluster.gossip(order=(D, E, F, A, B, C))
    cluster.run()
    give_up(cluster, D, E, F)
    assert cluster.campaign(A) == A
    assert cluster.get("ada") is None
    cluster.start(D, E, F)
    cluster.run(30.0)
    assert cluster.get("ada") == b"1"


def test_a_write_that_only_a_forced_branch_has_acknowledged_survives_the_merge(cluster):
    cluster.hold(method="append")
    cluster.submit(A, KeyOperation("put", PART, "bob", b"1", request=b"repeated"))
    cluster.settle()
    cluster.pending.clear()
    cluster.resume()
    cluster.stop(A)
    cluster.run()
    cluster.put("eve")  # the first branch moves on without that write
    give_up(cluster, B, C)
    cluster.start(A)
    cluster.run()
    cluster.put("bob", request=b"repeated")
    cluster.start(B, C)
    cluster.run(30.0)
    assert cluster.values(cluster.leader()) == {"ada": b"1", "bob": b"1", "eve": b"1"}


def test_a_quorum_of_one_branch_does_not_begin_a_term_of_another(cluster):
    leader = cluster.replica(A).status
    record = leader._replace(last=leader.last._replace(stamp=leader.last.stamp + 1)).tombstone()  # never committed
    give_up(cluster, A, B)
    cluster.gossip(order=(D, E, F, A, B, C))
    cluster.run()
    cluster.stop(D)
    cluster.run()
    cluster.put("bob")
    cluster.stop(E, F)
    cluster.start(A, B, D)
    cluster.replica(B).promise(20, B)
    cluster.step(B, Campaign({PART: PartitionSeed([record])}, "token"))
    cluster.settle()
    assert cluster.replica(B).term.number > 20
    assert cluster.replica(B).term.branch != cluster.replica(E).term.branch  # D alone is no quorum of that one
    cluster.start(E, F)
    cluster.run(30.0)
    assert (cluster.get("ada"), cluster.get("bob")) == (b"1", b"1")


def test_merging_two_rings_keeps_the_writes_of_both():
    cluster = two_rings((A, B, C), (D, E, F))
    cluster.gossip(order=(A, D, B, C, E, F))
    cluster.run(30.0)
    assert cluster.values(cluster.leader()) == {A: b"1", D: b"2", "both": b"2"}
    assert [member for member in cluster.members if cluster.values(member)] == [A, B, D]


def test_a_leader_merges_a_branch_to_which_it_is_invited():
    cluster = two_rings((D, E, F), (A,))
    cluster.act(D, "see", cluster.belief)
    cluster.run(1.0)
    assert A not in cluster.values(D)
    cluster.step(D, InviteReplicas(PART, [A]))
    cluster.run(1.0)
    assert cluster.values(D)[A] == b"2"


def test_a_merge_waits_for_the_promise_of_a_slow_replica_of_the_other_branch():
    cluster = two_rings((A,), (D,))
    cluster.gossip()
    cluster.hold("save")
    for _ in range(30):  # each save takes a tenth of a second
        cluster.run(0.1)
        for pending in list(cluster.pending):
            cluster.complete(pending)
    assert cluster.values(A)[D] == b"2"


def test_a_branch_is_merged_from_a_replica_that_has_no_vote_in_it():
    cluster = two_rings((A, B, C), (D, E, F, X), part=CATALOG)
    cluster.stop(D, E, F)
    cluster.run()
    assert cluster.values(cluster.leader(CATALOG), CATALOG) == {A: b"1", D: b"2", "both": b"2"}
    assert cluster.seen(Conflicted) == []  # the keys of the catalog are not the user's


def test_a_late_download_does_not_overwrite_another_branch():
    cluster = two_rings((A,), (D,))
    cluster.ask(D, Prepare(A, [(PART, 9)], insist=True))
    assert cluster.ask(D, Download(PART, A)) is None
    assert cluster.values(D)[D] == b"2"
