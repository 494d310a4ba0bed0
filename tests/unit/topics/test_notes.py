"""Notes of publications: their table, who is owed them, and their way through an outbox."""

from math import inf

import pytest

from clusterkit.services.topics.batch import HEAD, NOTE, pack_batch, unpack_batch
from clusterkit.services.topics.notes import ALL, Notes, is_missed, overlaps, owed
from clusterkit.services.topics.outbox import OutgoingMessage, TopicOutbox


def test_a_topic_keeps_its_latest_time():
    notes = Notes()
    for topic, time in [("a", 1.0), ("b", 2.0), ("a", 4.0), ("a", 3.0)]:
        notes.add(topic, time)
    assert notes.times == {"a": 4.0, "b": 2.0}


def test_too_many_notes_are_merged_by_prefix_with_the_latest_time():
    notes = Notes()
    notes.add("reply:1:latest", 9.0)
    for number in range(1_000):
        notes.add(f"reply:{number}", 1.0)
    assert notes.times["reply:" + ALL] == 9.0
    assert len(notes.times) < 500


@pytest.mark.parametrize("topic", ["user:", "user:1", "user:1*", "u*", "*:1"])
def test_a_prefix_concerns_the_topics_and_patterns_that_can_begin_with_it(topic):
    assert overlaps("user:", topic)
    assert overlaps("", topic)


@pytest.mark.parametrize("topic", ["user", "alerts", "users:*"])
def test_a_prefix_concerns_no_other_topic(topic):
    assert not overlaps("user:", topic)


@pytest.mark.parametrize(("served", "topics"), [(-inf, []), (1.0, ["new"]), (4.0, ["new"]), (inf, ["new", "old"])])
def test_a_node_is_owed_the_notes_since_it_was_served(served, topics):
    times = {"new": 99.0, "old": 95.0}
    assert owed({"new": 1.0, "old": 5.0}, served, 100.0) == [(topic, times[topic]) for topic in topics]


def test_a_note_concerns_earlier_subscribers_on_a_node_that_had_been_introduced():
    assert is_missed(10.0, subscribed_at=10.0, met_at=7.9)
    assert not is_missed(10.0, subscribed_at=10.1, met_at=0.0)
    assert not is_missed(10.0, subscribed_at=0.0, met_at=8.0)
    assert not is_missed(10.0, subscribed_at=0.0, met_at=inf)


def greeted_outbox():
    outbox = TopicOutbox(1, "b")
    outbox.next()
    outbox.answered()
    return outbox


def test_notes_are_sent_once_and_no_later_than_the_next_message():
    outbox = greeted_outbox()
    outbox.add_notes([("a", 1.0)])
    assert not outbox.is_empty
    outbox.put(OutgoingMessage("a", b""))
    assert list(outbox.next().notes) == [("a", 1.0)]
    outbox.answered()
    assert outbox.is_empty


def test_a_peer_is_not_served_beyond_a_note_that_waits_for_it():
    outbox = greeted_outbox()
    outbox.served_until = 5.0
    outbox.add_notes([("a", 3.0), ("b", 7.0)])
    assert outbox.served_until == 3.0


def test_notes_that_are_taken_back_join_those_that_were_added_since():
    outbox = greeted_outbox()
    outbox.add_notes([("a", 5.0), ("b", 1.0)])
    outbox.next()
    outbox.add_notes([("a", 2.0), ("b", 3.0)])
    outbox.take_back()
    assert dict(outbox.next().notes) == {"a": 5.0, "b": 3.0}


def test_a_note_travels_as_the_end_of_subscriber_0_with_its_age():
    outbox = greeted_outbox()
    outbox.add_notes([("a", 4.0)])
    changes = unpack_batch(pack_batch(1, outbox.next(), 6.5))[3]
    assert changes == [("a", NOTE, 2.5, False)]
    assert NOTE == 0


@pytest.mark.parametrize("size", [50_000, 60_000])
def test_a_large_message_waits_if_it_does_not_fit_beside_the_notes(size):
    outbox, limit = greeted_outbox(), (64 << 10) - HEAD
    outbox.add_notes((f"{number}" + "\N{SNOWMAN}" * 340, 1.0) for number in range(15))
    outbox.put(OutgoingMessage("a", bytes(size)))
    assert len(outbox.next(limit).notes) == 15
    assert not outbox.in_flight
    outbox.answered()
    assert len(outbox.next(limit).messages) == 1
