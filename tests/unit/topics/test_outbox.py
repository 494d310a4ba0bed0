"""The outbox for one node, with a receiver that answers, is silent, or has gone."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.services.topics.outbox import OutgoingMessage, TopicBatch, TopicOutbox

ACTIONS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.sampled_from("xy"), st.integers(0, 300)),
        st.tuples(st.just("change"), st.sampled_from("xy"), st.integers(0, 3)),
        st.tuples(st.sampled_from(["send", "answer", "give up", "take back"]), st.just(""), st.just(0)),
    ),
    max_size=80,
)


class Heard:
    """A fake receipt that records the results for one node."""

    def __init__(self) -> None:
        self.taken: list[bool | None] = []
        self.is_declined = False

    def settle(self, node: str, taken: bool | None, /) -> None:
        assert node == "b"
        self.taken.append(taken)


def message(topic: str, place: int, size: int = 0, receipt: Heard | None = None) -> OutgoingMessage:
    return OutgoingMessage(topic, place.to_bytes(4, "big") + bytes(size), receipt)


def places(batch: TopicBatch | None) -> list[int]:
    assert batch is not None
    return [int.from_bytes(each.packed[:4], "big") for each in batch.messages]


class Receiver:
    """Takes each batch once, as another node does."""

    def __init__(self) -> None:
        self.number = 0
        self.places: Counter[str] = Counter()
        self.subscribers: dict[tuple[str, int], str | None] = {}

    def take(self, batch: TopicBatch) -> None:
        if batch.number == self.number:
            return
        assert batch.number == self.number + 1
        self.number = batch.number
        for topic, number, name, subscribes in batch.changes:
            if subscribes:
                self.subscribers[topic, number] = name
            else:
                self.subscribers.pop((topic, number), None)
        self.places.update(batch.lost)
        for each, place in zip(batch.messages, places(batch), strict=True):
            self.places[each.topic] += 1
            assert place == self.places[each.topic]  # in order, and lost ones were counted before


@given(ACTIONS)
def test_each_message_arrives_in_order_or_is_counted(actions: list[tuple[str, str, int]]) -> None:
    outbox = TopicOutbox(1, "b", max_messages=6, max_size=1_500, max_batch=400, max_items=3)
    receiver, sent, mine = Receiver(), Counter[str](), dict[tuple[str, int], str | None]()
    waiting: list[Heard] = []
    was_sent = False
    for action, topic, size in actions:
        if action == "put":
            sent[topic] += 1
            receipt = Heard() if size % 2 else None
            outbox.put(message(topic, sent[topic], size, receipt))
            waiting += [receipt] if receipt is not None else []
        elif action == "change":
            subscribes = (topic, size) not in mine
            outbox.change(topic, size, None, subscribes=subscribes)
            if subscribes:
                mine[topic, size] = None
            else:
                del mine[topic, size]
        elif action == "give up":
            outbox.give_up()
        elif action == "take back":
            if not was_sent:  # a batch that has never left
                outbox.next(300)
                outbox.take_back()
        elif (batch := outbox.next()) is not None:
            assert outbox.next() is batch
            assert len(outbox.in_flight) == len(batch.messages)
            receiver.take(batch)
            was_sent = action == "send"
            if action == "answer":
                outbox.answered()
        assert len(outbox) <= 6 + 3  # with those that were taken back
    while (batch := outbox.next()) is not None:
        receiver.take(batch)
        outbox.answered()
    assert outbox.is_empty
    assert receiver.places == sent
    assert receiver.subscribers == mine
    assert outbox.arrived == outbox.changed
    assert all(receipt.taken for receipt in waiting)


def test_an_answer_marks_only_the_declined_message() -> None:
    outbox, receipts = TopicOutbox(1, "b"), [Heard() for _ in range(3)]
    for number, heard in enumerate(receipts):
        outbox.put(message("x", number, receipt=heard))
    outbox.next()
    outbox.answered([-1 - 1, 2])
    assert [(heard.is_declined, *heard.taken) for heard in receipts] == [(False, True), (True, True), (False, False)]


def test_an_answer_names_the_messages_that_no_subscriber_got() -> None:
    outbox, heard = TopicOutbox(1, "b"), Heard()
    for number in range(3):
        outbox.put(message("x", number, receipt=heard))
    outbox.next()
    outbox.answered([1])
    assert heard.taken == [True, False, True]
    outbox.answered()  # a late one
    outbox.put(message("x", 4, receipt=heard))
    outbox.give_up()
    assert heard.taken == [True, False, True, None]


def test_a_callback_runs_when_all_changes_before_it_have_arrived_or_the_node_is_given_up() -> None:
    outbox, heard = TopicOutbox(1, "b", max_items=1), list[str]()
    outbox.change("x", 1, "ada", subscribes=True)
    outbox.change("x", 2, None, subscribes=True)
    outbox.when_changed(lambda: heard.append("both"))
    outbox.next()
    outbox.answered()
    assert heard == []
    batch = outbox.next()
    assert batch is not None
    assert batch.complete
    outbox.answered()
    assert heard == ["both"]
    outbox.when_changed(lambda: heard.append("again"))  # nothing changed: an empty batch tells
    assert outbox.next() is not None
    outbox.give_up()
    assert heard == ["both", "again"]


def test_a_subscriber_that_ends_before_it_was_sent_leaves_nothing_to_send() -> None:
    outbox = TopicOutbox(1, "b")
    for number in range(1_000):
        outbox.change("x", number, None, subscribes=True)
        outbox.change("x", number, None, subscribes=False)
    batch = outbox.next()
    assert batch is not None
    assert not batch.changes


def test_a_message_larger_than_a_batch_goes_alone() -> None:
    outbox = TopicOutbox(1, "b", max_batch=100)
    outbox.change("x", 1, None, subscribes=True)
    outbox.put(message("x", 1, 500))
    outbox.put(message("x", 2))
    found = []
    while (batch := outbox.next()) is not None:
        found.append((len(batch.changes), places(batch)))
        outbox.answered()
    assert found == [(1, []), (0, [1]), (0, [2])]


def test_full_outbox_drops_the_oldest_and_reports_losses_first() -> None:
    outbox, heard = TopicOutbox(1, "b", max_messages=1, max_items=1), Heard()
    for topic in "xyz":
        outbox.put(message(topic, 1, receipt=heard))
    assert heard.taken == [None, None]
    found = []
    while (batch := outbox.next()) is not None:
        found.append((batch.lost, [each.topic for each in batch.messages]))
        outbox.answered()
    assert found == [({"x": 1}, []), ({"y": 1}, ["z"])]


def test_messages_that_a_node_does_not_accept_count_as_dropped_at_their_place() -> None:
    outbox = TopicOutbox(1, "b")
    for place, size in enumerate([10, 900, 10, 900, 900, 10], 1):
        outbox.put(message("x", place, size))
    assert places(outbox.next()) == [1, 2, 3, 4, 5, 6]
    outbox.take_back()  # the node accepts less than was known
    outbox.take_back()  # does nothing
    found = []
    while (batch := outbox.next(500)) is not None:
        found.append((batch.number, batch.lost, places(batch)))
        outbox.answered()
    assert found == [(1, {}, [1]), (2, {"x": 1}, [3]), (3, {"x": 2}, [6])]


def test_long_names_are_divided_among_batches() -> None:
    outbox = TopicOutbox(1, "b", max_messages=1, max_batch=3_000)
    for number in range(5):
        outbox.change("é" * 500, number, "name" * 100, subscribes=True)
    for place in range(4):
        outbox.put(message(f"{place}" * 1_000, 1))
    found = []
    while (batch := outbox.next()) is not None:
        found.append((len(batch.changes), len(batch.lost), len(batch.messages)))
        outbox.answered()
    assert found == [(2, 0, 0), (2, 0, 0), (1, 1, 0), (0, 2, 1)]


def test_a_message_is_unsent_until_it_is_in_a_batch():
    outbox = TopicOutbox(1, "b")
    outbox.put(message("x", 0))
    assert outbox.has_unsent
    outbox.next()
    assert not outbox.has_unsent


def test_it_owes_a_message_until_that_is_answered_but_no_change_of_subscribers():
    outbox = TopicOutbox(1, "b")
    outbox.change("x", 1, None, subscribes=True)
    assert not outbox.owes
    outbox.put(message("x", 1))
    assert outbox.owes
    outbox.next()
    assert outbox.owes
    outbox.answered()
    assert not outbox.owes


def test_an_outbox_holds_a_message_until_it_is_confirmed_or_dropped() -> None:
    outbox = TopicOutbox(1, "b", max_messages=1)
    dropped, sent, queued = (OutgoingMessage("news", b"") for _ in range(3))
    assert (outbox.last, outbox.holds(None)) == (None, False)
    outbox.put(dropped)
    outbox.put(sent)
    batch = outbox.next()
    assert (outbox.last, outbox.is_sent(batch)) == (sent, True)
    outbox.put(queued)
    assert (outbox.last, [*map(outbox.holds, (dropped, sent, queued))]) == (queued, [False, True, True])
    outbox.answered()
    assert (outbox.holds(sent), outbox.is_sent(batch)) == (False, False)
