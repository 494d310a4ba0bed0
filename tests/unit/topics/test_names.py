"""Names and patterns of topics."""

import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.errors import ConfigError, UsageError
from clusterkit.services.topics.names import Patterns, check_subscriber, check_topic, is_pattern, matches


@pytest.mark.parametrize("name", ["a", "room:42", "größe", "x" * 1_024, "a b\n", "room:*"])
def test_any_text_names_a_topic(name: str) -> None:
    assert check_topic(name) == name


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("", "1 to 1,024 bytes, not 0"),
        ("ä" * 513, "not 1,026"),
        ("\ud800", "Unicode"),
        (b"a", "not bytes"),
        (None, "str"),
    ],
)
def test_invalid_topic_name_raises_a_clear_error(name: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        check_topic(name)


@given(st.text("ab*", min_size=1, max_size=8), st.text("ab", max_size=10))
def test_a_pattern_matches_as_a_regular_expression_does(pattern: str, topic: str) -> None:
    expression = ".*".join(map(re.escape, pattern.split("*")))
    if is_pattern(pattern):
        assert matches(pattern, topic) is (re.fullmatch(expression, topic) is not None)


def test_many_stars_do_not_cost_many_steps() -> None:
    assert not matches("a*" * 500 + "b", "a" * 1_000)


@pytest.mark.parametrize(
    ("name", "said"),
    [(7, "must be a str"), ("\ud800", "not valid Unicode"), ("é" * 513, "at most 1,024 bytes, not 1,026")],
)
def test_invalid_subscriber_name_is_refused(name: Any, said: str) -> None:
    with pytest.raises(UsageError, match=said):
        check_subscriber(name)
    assert check_subscriber("é" * 512) == "é" * 512
    assert check_subscriber(None) is None


def test_removing_a_pattern_keeps_another_with_the_same_ends():
    patterns = Patterns()
    patterns.add("a*x*z")
    patterns.add("a*y*z")
    patterns.remove("a*x*z")
    assert patterns.matching("axyz") == ["a*y*z"]
