"""When a leader answers, and what it answers."""

import pytest

from clusterkit.services.store.protocol.events import Committed, Decided, Submit
from clusterkit.services.store.protocol.follower import confirm_read
from clusterkit.services.store.protocol.messages import Prepare
from clusterkit.services.store.protocol.operations import MOVED, OK, SILENT, STALE, KeyOperation
from clusterkit.services.store.protocol.placement import partition_of
from tests.unit.store.protocol.cluster import PART, A, B, C, Cluster, D, E, X, Y, Z, get, put

ALONE = partition_of(1, 0)


@pytest.fixture
def cluster():
    return Cluster(A, B, C).create(A, B, C)


def codes(outcomes):
    return [code for code, *_ in outcomes()]


@pytest.mark.parametrize("members", [(A, B, C), (X, Y, Z), (A,), (X,)])
def test_writes_and_deletes_reach_every_voter(members):
    cluster = Cluster(*members).create(*members)
    cluster.put("ada")
    cluster.put("bob")
    cluster.decide(KeyOperation("delete", PART, "bob"))
    assert (cluster.get("ada"), cluster.get("bob")) == (b"1", None)
    assert all(cluster.values(member) == {"ada": b"1"} for member in members)


@pytest.mark.parametrize("saved", [(A, B), (B, C)])
def test_a_write_is_answered_when_a_majority_has_it_on_disk(cluster, saved):
    outcomes = cluster.submit(A, put("ada"))
    cluster.hold("save")
    for member in saved:
        cluster.settle()
        assert outcomes() is None
        cluster.complete(next(pending for pending in cluster.pending if pending.sender == member))
    cluster.settle()
    assert codes(outcomes) == [OK]


def test_the_leader_counts_only_what_its_own_disk_has_finished():
    cluster = Cluster(A).create(A)
    first, second = cluster.submit(A, put("ada")), cluster.submit(A, put("bob"))
    cluster.complete(cluster.pending[0])
    assert (codes(first), second()) == ([OK], None)
    cluster.restart(A)
    assert cluster.values(A) == {"ada": b"1"}


def test_a_read_waits_for_the_write_that_it_has_seen():
    cluster = Cluster(A).create(A)
    cluster.submit(A, put("ada"))
    outcomes = cluster.submit(A, get("ada"))
    assert outcomes() is None
    cluster.settle()
    assert outcomes()[0][:2] == (OK, b"1")


def test_a_deposed_leader_does_not_answer_that_a_key_is_missing(cluster):
    cluster.hold(to=A)
    cluster.stop(A)
    cluster.run()
    cluster.put("ada")
    cluster.stopped.clear()  # it was only paused, and still believes that it leads
    outcomes = cluster.submit(A, get("ada"))
    cluster.settle()
    assert codes(outcomes) == [SILENT]


def test_reads_that_arrive_together_share_one_message_and_need_no_disk(cluster):
    cluster.sent.clear()
    cluster.hold("save")
    outcomes = cluster.submit(A, get("ada"), get("bob"))
    cluster.settle()
    assert codes(outcomes) == [OK, OK]
    assert [request.to for request in cluster.sent] == [B, C]


def test_non_leader_answers_moved_immediately(cluster):
    assert codes(cluster.submit(B, put("ada"))) == [MOVED]
    assert cluster.values(B) == {}


def test_a_partition_without_a_quorum_names_the_silent_members_and_spares_the_others(cluster):
    cluster.create(A, part=ALONE)
    cluster.hold(method="append")
    cluster.run(0.2)
    outcomes = cluster.submit(A, put("ada"), put("ada", part=ALONE))
    cluster.run(0.4)
    assert outcomes() is None
    cluster.run(0.2)
    assert outcomes()[0][2] == "b c"
    assert codes(outcomes) == [SILENT, OK]
    cluster.resume()  # the late commit is not answered a second time
    assert cluster.get("ada") == b"1"


def test_a_change_that_no_majority_has_is_not_reported_when_the_leader_is_outvoted(cluster):
    cluster.create(A, part=ALONE)
    cluster.effects.clear()
    cluster.hold(method="append")
    outcomes = cluster.submit(A, put("ada"), put("ada", part=ALONE))
    assert cluster.seen(Committed) == []
    cluster.ask(A, Prepare(B, [(PART, 9)], insist=True))
    assert codes(outcomes) == [SILENT, OK]
    assert cluster.seen(Committed) == [Committed([ALONE])]


def test_a_repeated_write_is_applied_once_even_by_the_next_leader_after_a_restart(cluster):
    cluster.put("ada", b"1", request=b"first")
    cluster.put("ada", b"2", request=b"second")
    cluster.stop(A, B, C)
    cluster.start(B, C)
    cluster.run()
    cluster.put("ada", b"1", request=b"first")
    assert cluster.get("ada") == b"2"


def test_a_fenced_write_raises_the_mark_on_every_replica(cluster):
    cluster.put("ada", fence=("\0lock", 7))
    outcomes = cluster.submit(A, put("ada", b"2", fence=("\0lock", 6)))
    cluster.settle()
    assert codes(outcomes) == [STALE]
    assert cluster.values(C) == {"\0lock": b"7", "ada": b"1"}


def test_the_leader_deletes_expired_values_everywhere(cluster):
    cluster.put("ada", ttl=2.0)
    cluster.run(1.0)
    assert cluster.values(C) == {"ada": b"1"}
    cluster.run(2.0)
    assert cluster.values(C) == {}


def test_a_leader_that_cannot_reach_a_quorum_steps_down(cluster):
    cluster.stop(B, C)
    cluster.run(0.1)
    assert cluster.leaders() == []


def test_a_follower_without_a_vote_is_not_asked_about_reads():
    cluster = Cluster(A, B, C, D).create(A, B, C, part=0)
    cluster.put("ada", part=0)
    cluster.sent.clear()
    assert cluster.get("ada", part=0) == cluster.values(D, part=0)["ada"]
    assert {request.to for request in cluster.sent} == {B, C}


def test_a_sender_without_a_vote_does_not_take_the_place_of_a_voter():
    cluster, token = Cluster(A, B, C, D).create(A, B, C, part=0), object()
    for _ in range(20):  # until the followers that no commit needs are resting
        cluster.put("ada", part=0)
    cluster.step(A, Submit([put("ada", part=0)], 5.0, token, D.partition("/")[0]))
    cluster.settle()
    assert [effect.outcomes[0][0] for effect in cluster.seen(Decided) if effect.token is token] == [OK]


def test_a_slow_quorum_is_awaited_for_as_long_as_the_client_waits(cluster):
    cluster.hold()
    outcomes = cluster.submit(cluster.leader(), put("ada"))
    cluster.run(0.9)
    cluster.resume()
    assert codes(outcomes) == [OK]


def read_from(cluster, sender, part=PART):
    return confirm_read(cluster.machine(sender).context, get("ada", part))


def test_a_read_that_a_voter_has_confirmed_needs_no_message(cluster):
    cluster.put("ada")
    assert cluster.submit(A, read_from(cluster, B))()[0][:2] == (OK, b"1")
    assert not cluster.pending


def test_a_confirmed_read_waits_for_an_uncommitted_change(cluster):
    cluster.submit(A, put("ada"))
    outcomes = cluster.submit(A, read_from(cluster, B))
    assert outcomes() is None
    cluster.settle()
    assert outcomes()[0][:2] == (OK, b"1")


def test_one_confirmation_is_no_quorum_of_five():
    part = partition_of(5, 0)
    cluster = Cluster(A, B, C, D, E).create(A, B, C, D, E, part=part)
    assert cluster.submit(A, read_from(cluster, B, part))() is None


def test_a_former_voter_confirms_nothing():
    cluster = Cluster(A, B, C, D).create(A, B, C)
    before = read_from(cluster, C)
    cluster.gossip(leaving=(C,))
    cluster.run()
    assert cluster.submit(A, before)() is None


@pytest.mark.parametrize("has_followed", [False, True])
def test_a_deposed_leader_is_not_confirmed(cluster, has_followed):
    cluster.hold(to=A)
    if has_followed:
        for member in (B, C):
            cluster.act(member, "see", cluster.belief._replace(down=(A,)))
        cluster.run(2.0)
        assert cluster.replica(C).term.leader == B
    else:
        cluster.ask(C, Prepare(B, [(PART, 99)], insist=True))
    assert A in cluster.leaders()
    assert cluster.submit(A, read_from(cluster, C))() is None


def test_only_the_reads_of_a_replica_get_a_confirmation(cluster):
    for operation in (put("ada"), get("ada", ALONE)):
        assert confirm_read(cluster.machine(B).context, operation) == operation


def test_a_round_over_several_partitions_is_answered_when_all_have_committed(cluster):
    parts = range(PART, PART + 3)
    for part in parts[1:]:
        cluster.create(A, B, C, part=part)
    outcomes = cluster.submit(A, *(put("ada", part=part) for part in parts))
    assert outcomes() is None
    cluster.settle()
    assert codes(outcomes) == [OK] * 3
