"""An outbox knows the topics that its peer may miss, and passes on the gaps of another publisher."""

from clusterkit.services.topics.outbox import OutgoingMessage, TopicOutbox


def test_messages_and_gaps_count_until_they_are_confirmed():
    outbox = TopicOutbox(1, "b")
    outbox.note_gaps(["gap"])
    outbox.put(OutgoingMessage("sent", b"1"))
    assert outbox.next().lost == {"gap": 0}
    outbox.put(OutgoingMessage("queued", b"2"))
    assert outbox.topics() == ["gap", "queued", "sent"]
    outbox.answered()
    assert outbox.topics() == ["queued"]
