"""The table of subscribers, compared with a simple set as its model."""

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.services.topics import interest as module
from clusterkit.services.topics.interest import Entry, Interest, Subscriber
from clusterkit.services.topics.names import is_pattern, matches

NODES, TOPICS = ("a", "b", "c"), ("x1", "x2", "y1", "x*", "*1", "*")
CHANGES = st.lists(
    st.tuples(
        st.sampled_from(["add", "add", "remove", "forget"]),
        st.sampled_from(NODES),
        st.sampled_from(TOPICS),
        st.integers(1, 3),
    ),
    max_size=40,
)


@given(CHANGES, st.integers(1, 3))
def test_interest_table_matches_a_set_model(changes: list[tuple[str, str, str, int]], routes: int) -> None:
    interest, there = Interest(), set[tuple[str, str, int]]()
    before, module._MAX_ROUTES = module._MAX_ROUTES, routes
    for action, node, topic, number in changes:
        if action == "add":
            there.add((node, topic, number))
            interest.add(node, topic, number, f"{node}{number}")
        elif action == "remove":
            there.discard((node, topic, number))
            interest.remove(node, topic, number)
        else:
            there = {each for each in there if each[0] != node}
            interest.forget(node)
        for wanted in ("x1", "x2", "y1", "z"):
            found = [each for each in there if each[1] == wanted or (is_pattern(each[1]) and matches(each[1], wanted))]
            assert set(interest.nodes(wanted)) == {node for node, _, _ in found}
            assert len(interest.nodes(wanted)) == len(set(interest.nodes(wanted)))
            expected = sorted((node, f"{node}{number}") for node, _, number in found)
            assert sorted((each.node, each.name) for each in interest.subscribers(wanted)) == expected
        assert sorted(interest.of(node)) == sorted(
            (topic, number, f"{node}{number}") for each, topic, number in there if each == node
        )
        assert len(interest) == len({topic for _, topic, _ in there})
    module._MAX_ROUTES = before


def test_pattern_lists_only_its_own_subscribers() -> None:
    interest = Interest()
    interest.add("a", "x*", 1, "ada")
    interest.add("b", "x1", 1, None)
    assert list(interest.subscribers("x*")) == [Subscriber("ada", "a")]


def test_forgotten_subscriptions_leave_no_state() -> None:
    interest = Interest()
    for number in range(100):
        interest.add("a", f"topic {number}", number, None)
        interest.nodes(f"other {number}")
    interest.forget("a")
    assert not any((interest._topics, interest._patterns, interest._wanted, interest._routes))


def test_names_lists_subscribed_topics_and_matching_patterns() -> None:
    interest = Interest()
    for topic in ("room:1", "hall", "room:*"):
        interest.add("a", topic, 1, "ada")
    assert list(interest.names()) == ["room:1", "hall", "room:*"]
    assert list(interest.names("room:1")) == ["room:1", "room:*"]
    assert list(interest.names("room:2")) == list(interest.names("room:*")) == ["room:*"]
    assert interest.nodes_of("room:*") == {"a": {1: "ada"}}
    assert interest.nodes_of("cellar") == {}


def test_a_node_is_listed_until_its_last_subscriber_is_gone():
    interest = Interest()
    for node, topic in (("a", "x1"), ("a", "x*"), ("b", "x1")):
        interest.add(node, topic, 1, None)
    interest.remove("a", "x1", 1)
    assert interest.all_nodes() == ["a", "b"]
    interest.remove("a", "x*", 1)
    assert interest.all_nodes() == ["b"]


def test_entries_have_their_meta_and_may_be_those_of_one_node() -> None:
    interest, ada, bob = Interest(), Entry("a", 1, "ada", b"away"), Entry("b", 1, "bob")
    interest.add("a", "x1", 1, "ada", b"away")
    interest.add("b", "x*", 1, "bob")
    assert list(interest.entries("x1")) == [ada, bob]
    assert list(interest.entries("x1", only="b")) == [bob]
    interest.remove("a", "x1", 1)
    assert interest.meta_of("a", 1) is None
