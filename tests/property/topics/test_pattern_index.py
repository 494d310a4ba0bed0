"""The index of patterns against a list that is searched."""

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.services.topics.names import Patterns, matches

PATTERNS = st.lists(st.text("ab", max_size=2), min_size=2, max_size=3).map("*".join)


@given(st.lists(st.tuples(PATTERNS, st.booleans(), st.text("ab", max_size=4)), max_size=40))
def test_it_finds_the_matching_patterns_in_the_order_of_their_adding(steps):
    index, model = Patterns(), {}
    for pattern, removes, topic in steps:
        index.add(pattern)
        model[pattern] = None
        if removes:
            index.remove(oldest := next(iter(model)))
            del model[oldest]
        assert index.matching(topic) == [pattern for pattern in model if matches(pattern, topic)]
    for pattern in model:
        index.remove(pattern)
    assert not index._lengths


def test_the_patterns_of_other_users_are_not_compared():
    index = Patterns()
    for number in range(500):
        index.add(f"user:{number}:*")
        index.add(f"*:{number}:mail")
    assert index.candidates("user:7:mail") == ["user:7:*", "*:7:mail"]
