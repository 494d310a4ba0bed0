"""Durations and counts are returned unchanged, or refused with the name of the argument."""

from math import inf, nan

import pytest

from clusterkit.core.checks import check_count, check_seconds, check_token
from clusterkit.errors import ConfigError


def test_valid_values_are_returned() -> None:
    assert check_seconds("ttl", 2.5) == 2.5
    assert check_seconds("ttl", 0, allow_zero=True) == 0
    assert check_seconds("timeout", inf, allow_infinite=True) == inf
    assert check_count("limit", 1) == 1


@pytest.mark.parametrize("value", [0, -1, inf, nan, True, "1", None])
def test_invalid_values_are_refused_by_name(value) -> None:
    with pytest.raises(ConfigError, match=f"ttl is {value!r}"):
        check_seconds("ttl", value)
    with pytest.raises(ConfigError, match=f"limit is {value!r}"):
        check_count("limit", value)


@pytest.mark.parametrize("value", [-1, -inf, nan, False])
def test_zero_and_infinity_allow_nothing_else(value) -> None:
    with pytest.raises(ConfigError, match="ttl"):
        check_seconds("ttl", value, allow_zero=True, allow_infinite=True)


@pytest.mark.parametrize("token", [None, "", "x" * 15, "x" * 1_025, "x" * 16 + "\n", "é" * 16])
def test_a_token_is_long_enough_and_fits_into_a_header(token):
    assert check_token("x" * 16) == "x" * 16
    with pytest.raises(ConfigError):
        check_token(token)
