"""A subscriber's queue: order, overflow, and the counting of lost messages."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.base.event_queue import Lagged
from clusterkit.errors import ConfigError
from clusterkit.services.topics.queue import MessageQueue, Overflow

ACTIONS = st.lists(st.sampled_from(["put", "put", "put", "gap", "take"]), max_size=60)


@given(ACTIONS, st.integers(1, 4), st.sampled_from(["drop_oldest", "drop_newest"]))
def test_each_message_is_delivered_or_counted_as_lagged_in_order(
    actions: list[str], limit: int, overflow: Overflow
) -> None:
    counters: Counter[str] = Counter()
    queue: MessageQueue[int] = MessageQueue(limit, overflow, counters)
    sent = gaps = lost_on_the_way = seen = 0

    def take() -> bool:
        nonlocal seen, gaps
        item = queue.take()
        if isinstance(item, Lagged):
            assert item.missed > 0
            gaps += item.missed
            seen += item.missed
        elif item is not None:
            seen += 1
            assert item == seen  # the number of a message is its place, missing ones counted
        return item is not None

    for action in actions:
        if action == "take":
            take()
            continue
        sent += 1
        if action == "gap":
            lost_on_the_way += 1
            queue.put_gap(1)
        else:
            is_full = len(queue) == limit
            assert queue.offer(sent) == (not is_full or overflow == "drop_oldest")
        assert len(queue) <= limit
        assert len(queue._items) <= 2 * limit + 1
    while take():
        pass
    assert seen == sent
    assert counters["lagged"] == gaps - lost_on_the_way
    assert len(queue) == 0


def test_gaps_of_unknown_size_are_reported_as_one_lagged() -> None:
    queue: MessageQueue[int] = MessageQueue(2, "drop_oldest")
    queue.put_gap(0)
    queue.put_gap(0)
    assert [queue.take(), queue.take()] == [Lagged(0), None]


def test_disconnect_overflow_keeps_the_queued_messages() -> None:
    queue: MessageQueue[int] = MessageQueue(1, "disconnect")
    queue.put(1)
    assert not queue.overflowed
    assert not queue.offer(2)
    assert queue.overflowed
    assert queue.take() == 1


@pytest.mark.parametrize("limit", [0, -1, 1.5, True, None, "9"])
def test_a_limit_is_a_positive_int(limit: int) -> None:
    with pytest.raises(ConfigError, match="positive int"):
        MessageQueue(limit, "drop_oldest")


def test_unknown_overflow_policy_is_rejected() -> None:
    with pytest.raises(ConfigError, match="drop_oldest, drop_newest, disconnect"):
        MessageQueue(1, "block")  # type: ignore[arg-type]


def test_a_history_comes_first_and_does_not_count_against_the_limit():
    queue = MessageQueue(1, "disconnect")
    queue.begin_with([Lagged(0), Lagged(1), "a", "b"])
    assert queue.offer("c")
    assert (len(queue), queue.missed, queue.has_history) == (3, 1, True)
    assert [queue.take() for _ in range(5)] == [Lagged(1), "a", "b", "c", None]
    assert not queue.has_history


def test_queue_reports_its_oldest_message_and_the_causes_of_losses():
    queue, losses = MessageQueue(2, "drop_oldest"), []
    queue.on_loss = lambda *loss: losses.append(loss)
    queue.begin_with(["history"])
    assert queue.oldest is None
    for message in "abc":
        queue.put(message)
    queue.put_gap(0)
    queue.put_gap(5)
    assert (queue.oldest, losses) == ("b", [("dropped", 1), ("missed", 5)])


def test_dropping_the_message_before_a_gap_joins_the_two_losses():
    queue = MessageQueue(1, "drop_oldest")
    queue.put("a")
    queue.put_gap(5)
    queue.put("b")
    assert [queue.take() for _ in range(3)] == [Lagged(6), "b", None]


def test_a_queue_tells_whether_it_ends_with_a_gap_of_unknown_length():
    queue = MessageQueue(5, "drop_oldest")
    assert not queue.ends_with_unknown_gap
    queue.put_gap(0)
    assert queue.ends_with_unknown_gap
    queue.put("a")
    assert not queue.ends_with_unknown_gap
    queue.put_gap(2)
    assert not queue.ends_with_unknown_gap
