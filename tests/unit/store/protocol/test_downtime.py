"""When a member that stays down is overdue, and how its replicas are made again."""

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.services.store.protocol.downtime import IN_MEMORY, ON_DISK, Downtimes
from clusterkit.services.store.protocol.placement import View
from clusterkit.services.store.protocol.reconfiguration import CALM
from tests.unit.store.protocol.cluster import PART, A, B, Belief, C, Cluster, D, E, F, X, Y
from tests.unit.store.protocol.test_placement import peer
from tests.unit.store.protocol.test_reconfiguration import configurations, holders

MEMBERS = A, B, C, D, E, F


def peers(*down):
    return [peer(replica, is_reachable=replica not in down, is_down=replica in down) for replica in (A, B, X, Y)]


def test_a_member_in_memory_is_overdue_sooner_than_a_disk():
    downtimes = Downtimes()
    assert (downtimes.overdue(peers(B, X), 10.0), downtimes.next_at) == (set(), 10.0 + IN_MEMORY)
    assert (downtimes.overdue(peers(B, X), downtimes.next_at), downtimes.next_at) == ({X}, 10.0 + ON_DISK)
    assert (downtimes.overdue(peers(B, X), downtimes.next_at), downtimes.next_at) == ({B, X}, inf)


def test_a_member_behind_a_broken_link_is_never_overdue():
    downtimes = Downtimes()
    assert not any(downtimes.overdue([peer(A), peer(X, is_reachable=False)], now) for now in (0.0, 1e6))


def test_a_flapping_member_is_never_overdue_and_does_not_delay_the_others():
    downtimes = Downtimes()
    for turn in range(4):
        downtimes.overdue(peers(X, Y), turn * 30.0)
        overdue = downtimes.overdue(peers(Y), turn * 30.0 + 29)
    assert overdue == {Y}


def test_the_return_of_an_overdue_member_restarts_the_time_of_the_others():
    downtimes = Downtimes()
    downtimes.overdue(peers(X, Y), 0.0)
    assert downtimes.overdue(peers(X, Y), 600.0) == {X, Y}
    assert downtimes.overdue(peers(Y), 601.0) == set()
    assert downtimes.overdue(peers(Y), 601.0 + IN_MEMORY) == {Y}


def zoned(zones, down, overdue, order=MEMBERS):
    members = [
        peer(replica, zone=zone, is_reachable=replica not in down) for replica, zone in zip(order, zones, strict=False)
    ]
    return View(order[0], members, lambda _: [one.position for one in members], lambda _: 0, overdue=overdue)


@pytest.mark.parametrize(
    ("zones", "voters", "down", "wanted"),
    [
        pytest.param("1234", (A, B, C), (B,), (A, C, D), id="the next member"),
        pytest.param("1111", (A, B, C), (B,), (A, C, D), id="one machine"),
        pytest.param("123", (A, B, C), (B,), (A, B, C), id="nobody is left"),
        pytest.param("123132", (A, B, C), (B,), (A, C, F), id="the same zone"),
        pytest.param("123132", (A, B, C), (B, F), (A, B, C), id="one of three zones is down"),
        pytest.param("123142", (A, B, C), (B, F), (A, C, E), id="one of four zones is down"),
        pytest.param("123456", (A, B, C, D, E), (B, C), (A, C, D, E, F), id="one member for two places"),
    ],
)
def test_an_overdue_voter_is_replaced_unless_the_set_would_be_weaker(zones, voters, down, wanted):
    assert zoned(zones, down, overdue=down).wanted(PART, len(voters), (voters,)) == wanted


subsets = st.sets(st.sampled_from(MEMBERS))


@given(st.text("1234", min_size=6, max_size=6), st.integers(1, 5), subsets, st.lists(subsets, min_size=1, max_size=4))
def test_leaders_that_disagree_about_who_is_overdue_move_no_replica_to_and_fro(zones, copies, down, opinions):
    voters = first = zoned(zones, (), ()).wanted(PART, copies, ())
    views = [zoned(zones, down, overdue & down) for overdue in (*opinions, set())]
    if not views[0].reaches_quorum((first,)):
        return
    dropped = set()
    for view in views * 3:
        wanted = view.wanted(PART, copies, (voters,))
        assert not dropped & set(wanted)
        dropped |= set(voters) - set(wanted)
        voters = wanted
    assert {view.wanted(PART, copies, (voters,)) for view in views} == {voters}
    assert dropped <= down
    assert len(voters) == len(first)
    assert views[0].zones_to_spare(voters, voters) >= views[0].zones_to_spare(first, first)


@pytest.fixture
def cluster():
    cluster = Cluster(A, B, C, D, E).create(A, B, C)
    cluster.put("ada")
    cluster.stop(C)
    cluster.run()
    return cluster


def test_a_replica_is_made_again_and_goes_back_when_its_member_returns(cluster):
    assert holders(cluster) == [A, B, C]
    cluster.gossip(overdue=(C,))
    cluster.run()
    assert cluster.replica(A).sets == ((A, B, D),)
    cluster.put("bob")

    cluster.start(C)
    cluster.run(CALM / 2)  # it keeps its data while the leader waits for a calm ring
    assert (cluster.replica(A).sets, holders(cluster)) == (((A, B, D),), [A, B, C, D])
    cluster.run()
    assert (holders(cluster), cluster.values(C).keys()) == ([A, B, C], {"ada", "bob"})


def test_the_repair_does_not_wait_for_a_calm_ring(cluster):
    cluster.gossip(overdue=(C,), leaving=(E,))
    cluster.run(CALM / 2)
    assert cluster.replica(A).sets == ((A, B, D),)


def test_a_voter_takes_over_from_a_leader_of_the_previous_release_once(cluster):
    cluster.gossip(overdue=(C,), previous=(A, D))
    cluster.run()
    assert (cluster.leader(), cluster.replica(A).sets) == (A, ((A, B, D),))
    term = cluster.replica(A).term
    cluster.run(600.0)
    assert cluster.replica(A).term == term
    assert configurations(cluster, A) == [((A, B, C),), ((A, B, D), (A, B, C)), ((A, B, D),)]


@pytest.mark.parametrize(
    "belief",
    [
        pytest.param(Belief((A, B, C, D), (C,), overdue=(C,)), id="the leader will do it later"),
        pytest.param(Belief((A, B, C), (C,), overdue=(C,), previous=(A,)), id="nobody can replace the voter"),
        pytest.param(Belief((A, B, C), (C,), (A, B), overdue=(C,), previous=(A,)), id="all are leaving"),
    ],
)
def test_otherwise_a_voter_leaves_the_leader_alone(cluster, belief):
    term = cluster.replica(A).term
    cluster.act(B, "see", belief)
    cluster.run()
    assert cluster.replica(A).term == term
