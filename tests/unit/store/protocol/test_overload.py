"""Slow members and large rings: work that is making progress continues, and few members do it."""

import pytest

from clusterkit.services.store.protocol.catalog import first_record
from clusterkit.services.store.protocol.events import Campaign, Campaigned, PartitionSeed
from clusterkit.services.store.protocol.messages import Prepare
from clusterkit.services.store.protocol.placement import CATALOG, MAX_COPIES
from tests.unit.store.protocol.cluster import PART, A, B, C, Cluster

MANY = tuple(f"m{number}/m1" for number in range(48))


def slow_election():
    cluster = Cluster(A, B, C)
    cluster.hold("reply")
    assert cluster.campaign(A, first_voters=(A, B, C)) is None
    cluster.run(4.5)
    return cluster


def test_overdue_election_is_won_when_late_promises_arrive():
    cluster = slow_election()
    assert [effect.leader for effect in cluster.seen(Campaigned)] == [""]
    assert cluster.machine(A).elections.missing == {PART: [B, C]}
    cluster.resume()
    assert (cluster.leader(), cluster.replica(A).term.number) == (A, 1)
    assert cluster.machine(A).elections.missing == {}


def test_an_overdue_election_ends_when_its_requests_fail():
    cluster = slow_election()
    for reply in list(cluster.pending):
        cluster.lose(reply)
    assert (cluster.leaders(), cluster.machine(A).elections.candidates) == ([], {})


@pytest.mark.parametrize(("part", "seconds"), [(PART, 1), (CATALOG, 3)])
def test_catalog_candidate_gets_more_time_in_a_large_ring(part, seconds):
    cluster = Cluster(*MANY)
    cluster.ask(MANY[1], Prepare(MANY[0], [(part, 1)], insist=False))
    machine = cluster.machine(MANY[1])
    assert (machine.candidate_of(part, seconds - 0.1), machine.candidate_of(part, seconds)) == (MANY[0], "")


def test_few_members_act_while_the_creation_of_a_large_catalog_is_slow():
    cluster = Cluster(*MANY)
    seed = PartitionSeed([first_record("", ())._replace(sets=(MANY[:3], MANY))], may_create=True)
    cluster.is_held = lambda pending: pending.kind == "reply" and pending.method == "adopt"
    cluster.step(MANY[0], Campaign({CATALOG: seed}, "token"))
    cluster.run(4.5)
    offers = cluster.requests("offer")
    assert len({offer.sender for offer in offers}) <= 3
    assert {offer.to for offer in offers} <= set(MANY[:MAX_COPIES])
    cluster.resume()
    assert cluster.replica(cluster.leader(CATALOG), CATALOG).sets == (MANY[:3],)


def test_members_that_only_follow_a_large_catalog_get_many_commits_in_one_message():
    cluster = Cluster(*MANY).create(*MANY[:3], part=CATALOG)
    cluster.run(1.0)
    cluster.sent.clear()
    for number in range(20):
        cluster.put(str(number), part=CATALOG)
        cluster.run(0.025)
    assert len(cluster.values(MANY[2], CATALOG)) == 20
    cluster.run(1.0)
    assert len(cluster.values(MANY[-1], CATALOG)) == 20
    assert sum(request.to == MANY[-1] for request in cluster.requests("append")) == 2
