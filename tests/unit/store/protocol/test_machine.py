"""The store's state machine: replica reads, gossip events and saves."""

import pytest

from clusterkit.errors import UsageError
from clusterkit.services.store.protocol.events import CatalogChanged, Departed, Discovered, Forget, InviteReplicas
from clusterkit.services.store.protocol.messages import Peek, ReadStatus, Survey
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.records import unpack_entry
from clusterkit.services.store.protocol.wire import PlainRequest, unpack_request
from tests.unit.store.protocol.cluster import PART, A, B, C, Cluster, D, put


@pytest.fixture
def cluster():
    cluster = Cluster(A, B, C, D).create(A, B, C)
    cluster.put("ada")
    return cluster


def test_a_survey_has_the_partitions_in_which_a_member_has_had_a_term(cluster):
    assert cluster.ask(B, Survey([PART, PART + 1])) == {PART: cluster.replica(A).status}
    assert cluster.ask(D, Survey([PART])) == {}
    assert not cluster.ask(D, ReadStatus(PART)).knows


def test_only_a_voter_that_has_had_a_leader_since_its_start_serves_stale_reads(cluster):
    [fields] = cluster.ask(B, Peek(PART, "ada"))
    assert unpack_entry(fields, 0.0).packed == b"1"
    assert cluster.ask(B, Peek(PART, "bob")) == [None]
    assert cluster.ask(D, Peek(PART, "ada")) == []
    cluster.restart(B)
    assert cluster.ask(B, Peek(PART, "ada")) == []


def test_an_unknown_request_is_refused_by_name():
    with pytest.raises(UsageError, match="dance"):
        unpack_request(PlainRequest("dance", {}, ()))


def test_a_member_without_replicas_has_no_leader_and_no_timer(cluster):
    cluster.step(D, InviteReplicas(PART, [B]))
    cluster.run()
    assert (cluster.machine(D).leader_of(PART), cluster.machine(D).next_deadline) == ("", float("inf"))


def test_a_follower_that_restarts_unnoticed_finds_its_leader_again(cluster):
    term = cluster.replica(A).term
    cluster.restart(C)
    assert cluster.machine(C).leader_of(PART) == ""
    cluster.run()
    assert (cluster.machine(C).leader_of(PART), cluster.replica(C).term) == (A, term)


def test_member_that_knows_of_a_store_never_creates_another_after_a_restart():
    cluster = Cluster(A, B)
    cluster.step(A, Discovered("store", ((D,),), 5))
    cluster.step(A, Discovered("store", ((C,),), 4))
    assert cluster.seen(CatalogChanged) == [CatalogChanged()]
    cluster.settle()
    cluster.restart(A)
    assert cluster.replica(A, CATALOG).sets == ((D,),)
    assert cluster.campaign(B, CATALOG, (B, A)) != B


def test_a_member_that_forgets_its_store_has_nothing_left_on_disk(cluster):
    cluster.step(A, Forget())
    cluster.settle()
    cluster.restart(A)
    assert (cluster.values(A), cluster.replica(A).status.knows, cluster.machine(A).duties) == ({}, False, {})


def test_changes_during_a_save_share_the_next_one_and_each_is_saved_once():
    cluster = Cluster(A).create(A)
    member, saves = cluster.members[A], []
    for key in ("ada", "bob", "ada"):
        cluster.submit(A, put(key))
    while cluster.pending:
        saves.append(member.saving)
        cluster.complete(cluster.pending[0])
    first, second = (save.headers[PART] for save in saves)
    assert [[key for _, key in save.entries] for save in saves] == [["ada"], ["bob", "ada"]]
    assert [change.key for change in first.changes + second.changes] == ["ada", "bob", "ada"]
    assert second.before == first.status.last


def test_a_replica_that_was_replaced_is_saved_with_the_writes_that_it_remembers(cluster):
    cluster.hold(method="append")
    cluster.submit(A, put("uncommitted", request=b"lost"))
    cluster.settle()
    cluster.pending.clear()
    cluster.resume()
    cluster.stop(A)
    cluster.run()
    cluster.put("bob", request=b"kept")
    cluster.start(A)
    cluster.run()
    assert list(cluster.members[A].disk.load()[PART].requests) == [b"kept"]


def test_a_member_that_has_left_serves_stale_reads_only_where_it_leads(cluster):
    for member in (A, B):
        assert cluster.machine(member).readable(PART) is not None
        cluster.step(member, Departed())
    assert cluster.machine(A).readable(PART) is cluster.replica(A)
    assert cluster.machine(B).readable(PART) is None
