"""The last messages of topics."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.base.event_queue import Lagged
from clusterkit.clocks.hybrid import stamp_at
from clusterkit.errors import ConfigError
from clusterkit.services.topics.history import KeptMessage, TopicHistories, check_history, merge, with_gaps


def post(number: int, node: str = "a", size: int = 0) -> KeptMessage:
    return KeptMessage(node, 1, number, number, bytes(size))


def test_only_topics_that_are_kept_are_there() -> None:
    history = TopicHistories()
    history.keep("x", 3)
    assert ("x" in history.topics, "y" in history.topics) == (True, False)
    assert history.last("y", 3) == []


def test_history_length_can_grow_but_not_shrink() -> None:
    history = TopicHistories()
    for count in (2, 4, 1):
        history.keep("x", count)
        for number in range(5):
            history.add("x", post(number))
    assert [each.number for each in history.last("x", 10)] == [1, 2, 3, 4]
    assert [each.number for each in history.last("x", 2)] == [3, 4]
    assert history.last("x", 0) == []


def test_least_recently_active_topic_is_evicted_over_the_size_limit() -> None:
    history = TopicHistories(max_size=2_000)
    for topic in "xyz":
        history.keep(topic, 10)
    history.add("x", post(1, size=500))
    history.add("y", post(1, size=100))
    history.add("x", post(2, size=300))
    assert ("x" in history.topics, "y" in history.topics, "z" in history.topics) == (True, True, False)
    history.add("x", post(3, size=600))
    assert "y" not in history.topics
    assert len(history.last("x", 10)) == 3


@given(st.lists(st.tuples(st.sampled_from("xyz"), st.integers(0, 400)), max_size=60))
def test_size_accounting_matches_the_stored_messages(added: list[tuple[str, int]]) -> None:
    history = TopicHistories(max_size=2_000)
    for number, (topic, size) in enumerate(added):
        history.keep(topic, 3)
        history.add(topic, post(number, size=size))
    kept = sum(200 + sum(200 + len(each.value) for each in posts) for posts in history.topics.values())
    assert history._size == kept
    assert kept <= 2_000 or len(history.topics) == 1


@given(st.lists(st.tuples(st.sampled_from("ab"), st.integers(1, 9))), st.integers(0, 9), st.integers(1, 20))
def test_histories_of_several_nodes_are_merged_in_order(found: list[tuple[str, int]], until: int, count: int) -> None:
    halves = [[post(number, node) for node, number in found[part::2]] for part in range(2)]
    merged = merge(halves, count, {("a", 1): until})
    wanted = {(node, number) for node, number in found if node == "b" or number <= until}
    assert len(merged) == min(count, len(wanted))
    assert all(one.stamp <= other.stamp for one, other in pairwise(merged))
    assert {(each.node, each.number) for each in merged} <= wanted


@pytest.mark.parametrize("count", [-1, 10_001, 1.0, True, "3"])
def test_invalid_history_length_is_rejected(count: int) -> None:
    with pytest.raises(ConfigError, match="0 to 10,000"):
        check_history(count)
    assert check_history(100) == 100


def test_gap_is_marked_unless_another_nodes_history_covers_it():
    interrupted, publisher = TopicHistories(), TopicHistories()
    for history in (interrupted, publisher):
        history.keep("x", 10)
        for number in (2, 4, 5, 8):
            history.add("x", post(number))
            if number > 2:
                history.interrupt(["x", "y"], ("a" if history is publisher else "b", 1))
    alone = list(with_gaps(merge([interrupted.last("x", 10)], 10, {})))
    assert [getattr(item, "number", item) for item in alone] == [2, 4, 5, Lagged(0), 8]
    assert Lagged(0) not in with_gaps(merge([interrupted.last("x", 10), publisher.last("x", 10)], 10, {}))


def test_a_forgotten_topic_is_known_until_its_history_is_full_again(monkeypatch):
    monkeypatch.setattr("clusterkit.services.topics.history._MAX_FORGOTTEN", 1)
    history = TopicHistories(max_size=1_000)
    for topic in "xyz":
        history.keep(topic, 1)
        history.add(topic, post(1, size=500))
    assert [history.has_forgotten(topic) for topic in "xyz"] == [False, True, False]
    history = TopicHistories(max_size=1_000)
    for topic, node, size in (("x", "a", 500), ("y", "a", 500), ("x", "a", 0), ("x", "b", 0)):
        history.keep(topic, 1)
        history.add(topic, post(1, node, size))
    assert not history.has_forgotten("x")


def test_the_age_of_a_message_decides_when_its_stamp_is_wrong():
    def at(node, run, clock, arrived):
        return KeptMessage(node, run, 1, stamp_at(clock), b"", arrived)

    before, other, after = at("a", 1, 5_000, 0.0), at("b", 1, 5_010, 10.0), at("a", 2, 3_220, 20.0)
    assert merge([[after, other], [before, other]], 2, {}, epoch=5_000) == [other, after]
    slightly = at("a", 2, 4_999.9, 0.5)
    assert merge([[slightly, before]], 1, {}, epoch=5_000) == [slightly]


def sent(number: int, at: float, waited: float = 0.0, node: str = "a", previous: int = 0) -> KeptMessage:
    """Return a message that got its stamp and arrived at the time ``at``."""
    return KeptMessage(node, 1, number, stamp_at(at), b"", at, previous, waited=waited)


@pytest.mark.parametrize(
    ("count", "messages", "kept"),
    [
        (1, [sent(1, 50), sent(2, 100, 60)], [1]),
        (1, [sent(1, 50), sent(2, 100, 40)], [2]),
        (1, [sent(1, 50), sent(2, 100, 50.05)], [2]),
        (1, [sent(1, 90, 60), sent(2, 100, 60)], [2]),
        (1, [sent(1, 90, 10), sent(2, 100, 60), sent(3, 101, 50)], [1]),
        (2, [sent(1, 50), sent(2, 100, 60)], [1, 2]),
        (2, [sent(1, 50), sent(2, 51), sent(3, 100, 60)], [2, 3]),
        (2, [sent(1, 30), sent(2, 51), sent(3, 100, 60)], [2, 3]),
        (2, [sent(1, 50), sent(2, 100, 60), sent(3, 100, 59)], [2, 3]),
        (1, [sent(1, 50)._replace(arrived=30), sent(2, 100, 60)], [2]),  # the first stamp is from a fast clock
        (1, [sent(1, 30)._replace(arrived=50), sent(2, 100, 60)], [2]),  # the first was held up between members
        (1, [sent(1, 50)._replace(arrived=None), sent(2, 100, 60)], [2]),
    ],
)
def test_a_late_message_stays_out_only_if_it_would_replace_a_newer_value(count, messages, kept) -> None:
    history = TopicHistories()
    history.keep("x", count)
    for message in messages:
        history.add("x", message)
    assert [message.number for message in history.last("x", count)] == kept
    assert [message.number for message in merge([[message] for message in messages], count, {})] == kept
