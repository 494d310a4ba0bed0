"""How a leader keeps its followers up to date, and how they catch up."""

import pytest

from clusterkit.services.store.protocol import leadership, stream, transfer
from clusterkit.services.store.protocol.events import Submit
from clusterkit.services.store.protocol.messages import Adopt, Append, Download, Prepare, ReadLog, Suffix
from clusterkit.services.store.protocol.operations import OK, KeyOperation
from clusterkit.services.store.protocol.records import pack_rows
from tests.unit.store.protocol.cluster import PART, A, B, C, Cluster, D, get, put

LIMIT = 250  # bytes: two small changes


@pytest.fixture
def cluster():
    return Cluster(A, B, C, limit=LIMIT).create(A, B, C)


def miss(cluster, *keys, parts=(PART,)):
    """Write keys while C is stopped."""
    cluster.stop(C)
    for part in parts:
        for key in keys:
            cluster.put(key, part=part)


def is_equal(cluster, part=PART):
    leader, follower = cluster.replica(cluster.leader(part), part), cluster.members[C].disk.load()[part]
    return (leader.status, leader.entries) == (follower.status, follower.entries)


def diverge(cluster):
    """Make C a former leader with changes that no other replica has, and A the leader."""
    cluster.gossip(order=(C, A, B))
    cluster.run()
    for key in ("same", "changed", "deleted"):
        cluster.put(key)
    cluster.hold(method="append")
    cluster.submit(C, put("uncommitted"))
    cluster.settle()
    cluster.pending.clear()
    cluster.resume()
    cluster.stop(C)
    cluster.gossip(order=(A, B, C))
    cluster.run()
    cluster.put("changed", b"2")
    cluster.put("new")
    cluster.decide(KeyOperation("delete", PART, "deleted"))


def test_changes_that_wait_share_messages_up_to_the_limit(cluster):
    cluster.sent.clear()
    rounds = [cluster.submit(A, put(f"key {number}", bytes(70))) for number in range(5)]
    cluster.settle()
    assert all(outcomes()[0][0] == OK for outcomes in rounds)
    assert len([request for request in cluster.sent if request.to == B]) == 3


def test_a_follower_that_missed_little_gets_it_from_the_log(cluster):
    miss(cluster, "ada")
    cluster.start(C)
    cluster.run()
    assert is_equal(cluster)
    assert not cluster.requests("copy_from")


def test_a_follower_that_missed_more_than_a_message_reads_the_log_in_pages(cluster, monkeypatch):
    monkeypatch.setattr(transfer, "_MAX_BYTES", LIMIT)
    miss(cluster, *"abcde")
    cluster.start(C)
    cluster.run()
    assert is_equal(cluster)
    assert (len(cluster.requests("since")), cluster.requests("keys")) == (3, [])


@pytest.mark.parametrize("page", [1, 1 << 20])
def test_a_follower_that_has_diverged_reads_only_the_values_that_differ(cluster, monkeypatch, page):
    monkeypatch.setattr(transfer, "_MAX_BYTES", 100 if page == 1 else page)
    diverge(cluster)
    cluster.put("changed", bytes(200))
    cluster.put("d", bytes(200))
    cluster.start(C)
    cluster.run()
    assert is_equal(cluster)
    assert set(cluster.values(C)) == {"same", "changed", "d", "new"}
    assert {key for request in cluster.requests("values") for key in request.unpack().keys} == {"changed", "d", "new"}


def test_a_follower_catches_up_while_the_partition_is_written_to(cluster):
    diverge(cluster)
    cluster.start(C)
    cluster.hold(method="keys")
    cluster.run(0.1)
    for number in range(5):
        cluster.put(f"meanwhile {number}")
    cluster.resume()
    assert is_equal(cluster)
    assert len(cluster.requests("copy_from")) == 1


def test_a_backlog_that_grows_too_large_is_dropped_and_the_transfer_begins_again(cluster, monkeypatch):
    monkeypatch.setattr(leadership, "MAX_UNSENT", 100)
    miss(cluster, *"abc")
    cluster.start(C)
    cluster.hold("reply", method="copy_from")
    cluster.run(0.1)
    cluster.put("large", bytes(100))
    assert cluster.machine(A).leadership.leaders[PART].snapshot is None
    cluster.resume()
    assert is_equal(cluster)


def test_the_queue_of_a_slow_follower_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr(stream, "MAX_UNSENT", 100)
    cluster.hold(to=C)
    for key in "abc":
        cluster.put(key, bytes(100))
    cluster.run(1.0)
    assert not cluster.machine(A).leadership.streams[C].queue
    cluster.resume()
    cluster.run()
    assert is_equal(cluster)


@pytest.mark.parametrize("kind", ["request", "reply"])
@pytest.mark.parametrize("method", ["prepare", "copy_from", "since", "keys", "values", "adopt"])
def test_catching_up_continues_after_any_lost_message(cluster, kind, method):
    diverge(cluster)
    cluster.start(C)
    cluster.hold(kind, method=method)
    cluster.run(0.1)
    assert cluster.pending
    for pending in list(cluster.pending):
        cluster.lose(pending)
    cluster.resume()
    cluster.run()
    assert is_equal(cluster)


def test_a_message_that_fails_after_its_follower_was_dropped_does_not_connect_it_again(cluster):
    cluster.hold(to=C)
    cluster.put("ada")
    cluster.stop(C)
    cluster.resume()
    assert list(cluster.machine(A).leadership.leaders[PART].progress) == [B]


def test_failing_follower_is_retried_with_backoff(cluster):
    cluster.stopped.add(C)  # gossip has not noticed
    cluster.put("ada")
    cluster.sent.clear()
    cluster.run(10.0)
    assert 10 <= len(cluster.sent) <= 20


def test_changes_behind_a_lost_message_are_not_applied_with_a_gap(cluster):
    cluster.hold(to=C)
    cluster.put("ada")
    cluster.put("bob")
    cluster.lose(cluster.pending[0])
    cluster.resume()
    cluster.run()
    assert is_equal(cluster)


def test_follower_refuses_changes_for_the_wrong_term_position_or_partition(cluster):
    replica = cluster.replica(B)
    number, stamp = replica.term.number, replica.last.stamp

    def change(part=PART, number=number, before=stamp):
        return pack_rows([], [part, number, before, "ada", stamp + 1, b"1", None, b"", None])

    for rows in (change(number=number + 1), change(before=stamp - 1), pack_rows([PART, number + 1])):
        assert cluster.ask(B, Append(A, rows)) == [PART]
    assert cluster.ask(B, Append(A, change(part=PART + 1))) == [PART + 1]
    assert cluster.ask(B, Adopt(A, [Suffix(PART, number, "first", replica.oldest, [])])) == [PART]
    assert cluster.ask(B, Adopt(A, [Suffix(PART, number - 1, "first", replica.last, [])])) == [PART]
    assert cluster.values(B) == {}


def test_many_partitions_catch_up_in_several_messages_and_few_downloads_at_a_time(cluster, monkeypatch):
    monkeypatch.setattr(stream, "_MAX_DOWNLOADS", 1)
    parts = range(PART, PART + 6)
    for part in parts[1:]:
        cluster.create(A, B, C, part=part)
    miss(cluster, "ada", parts=parts)
    miss(cluster, *"abc", parts=parts[:2])
    cluster.start(C)
    cluster.hold(method="copy_from")
    cluster.run(0.1)
    assert len(cluster.requests("copy_from")) == 1
    cluster.resume()
    cluster.run()
    assert all(is_equal(cluster, part) for part in parts)


def busy(*members):
    """Return a cluster whose streams have used up their first burst, and whose followers are equally fast."""
    cluster = Cluster(*members).create(*members[:3])
    cluster.run(1.0)
    for number in range(2 * stream.BURST):
        cluster.put(f"key {number}")
    cluster.sent.clear()
    return cluster


def test_occasional_changes_reach_every_follower_at_once(cluster):
    cluster.run(1.0)
    for number in range(stream.BURST):
        cluster.put(f"key {number}")
        assert is_equal(cluster)


def test_follower_not_needed_for_commits_is_updated_with_a_delay_under_load():
    cluster = busy(A, B, C)
    cluster.put("later")
    assert cluster.get("later") == b"1"
    assert [request.to for request in cluster.sent] == [B, B]
    cluster.run(stream.REST)
    assert is_equal(cluster)


def test_stalled_follower_delays_only_the_first_commit():
    cluster = busy(A, B, C)
    cluster.hold(to=B)
    outcomes = cluster.submit(A, put("ada"))
    cluster.run(stream.REST)
    assert outcomes()[0][0] == OK
    cluster.put("bob")


def test_resting_follower_is_used_immediately_when_the_other_follower_stops():
    cluster = busy(A, B, C)
    cluster.stop(B)
    cluster.put("ada")


def test_the_member_that_has_sent_a_write_gets_it_before_the_outcome():
    cluster = busy(A, B, C)
    cluster.step(A, Submit([put("ada")], 5.0, "token", sender="c"))
    cluster.settle()
    assert [request.to for request in cluster.sent] == [C]
    assert "ada" in cluster.values(C)


def test_a_move_waits_for_no_resting_follower():
    cluster = busy(A, B, C, D)
    cluster.gossip(leaving=(B,))
    cluster.act(A, "tick")
    cluster.run(0.02)
    assert cluster.replica(C).sets == ((A, C, D),)


def test_a_transfer_fails_when_the_reader_makes_another_promise(cluster):
    diverge(cluster)
    cluster.start(C)
    cluster.hold(method="keys")
    cluster.run(0.1)
    cluster.ask(C, Prepare(B, [(PART, 99)], insist=True))
    cluster.hold("reply", method="copy_from")
    cluster.settle()
    assert [pending.reply for pending in cluster.pending] == [None]
    assert "uncommitted" in cluster.values(C)


def test_a_transfer_fails_when_its_source_moves_to_another_term(cluster):
    diverge(cluster)
    cluster.start(C)
    cluster.hold(method="keys")
    cluster.run(0.1)
    cluster.is_held = lambda p: (p.kind, p.to) == ("request", C) or p.method in ("keys", "copy_from")
    cluster.restart(A)
    cluster.run(0.1)
    cluster.hold(to=C)
    cluster.settle()
    assert "uncommitted" in cluster.values(C)


def test_a_late_download_from_a_deposed_leader_changes_nothing(cluster):
    cluster.stop(A)
    cluster.run()
    cluster.put("ada")
    cluster.stopped.clear()
    assert cluster.ask(C, Download(PART, A)) is None
    cluster.ask(C, Prepare(A, [(PART, 99)], insist=True))  # it campaigns again, and still has its old state
    assert cluster.ask(C, Download(PART, A)) is None
    assert cluster.values(C) == {"ada": b"1"}


def test_a_late_download_does_not_take_a_follower_back_to_a_snapshot_for_another_one(cluster):
    miss(cluster, *"abc")
    cluster.start(C)
    cluster.hold(method="copy_from")
    cluster.run(0.1)
    cluster.put("ada")
    assert cluster.ask(B, Download(PART, A)) is None
    assert "ada" in cluster.values(B)


def test_a_read_during_a_download_is_confirmed_by_that_follower():
    cluster = Cluster(A, B, C, D, limit=LIMIT).create(A, B, C)
    miss(cluster, *"abc")
    cluster.start(C)
    cluster.hold(method="copy_from")
    cluster.run(0.1)
    cluster.stop(B)
    outcomes = cluster.submit(A, get("a"))
    cluster.resume()
    assert outcomes()[0][:2] == (OK, b"1")


def test_read_log_reports_a_position_missing_from_the_log(cluster):
    last = cluster.replica(A).last
    assert cluster.ask(A, ReadLog(PART, last._replace(stamp=1))).status is None
    assert cluster.ask(A, ReadLog(PART, last)) == (cluster.replica(A).status, [])
