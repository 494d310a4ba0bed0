"""Durations and counts are returned unchanged, or refused with the name of the argument."""

from dataclasses import dataclass
from datetime import timedelta
from math import inf, nan

import pytest

from clusterkit.base.checks import (
    OptionalSeconds,
    Seconds,
    check_count,
    check_retry,
    check_seconds,
    check_token,
    check_type,
    convert_timedeltas,
    optional_seconds,
    to_seconds,
)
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


def test_a_timedelta_becomes_seconds():
    assert check_seconds("ttl", timedelta(minutes=1)) == 60.0
    assert [to_seconds("timeout", value) for value in (timedelta(seconds=-1), -1, inf)] == [-1, -1, inf]
    with pytest.raises(ConfigError, match=r"ttl is 0\.0"):
        check_seconds("ttl", timedelta())
    with pytest.raises(ConfigError, match="timeout is '1'"):
        to_seconds("timeout", "1")


def test_the_fields_of_a_frozen_dataclass_are_converted():
    @dataclass(frozen=True)
    class Options:
        given: Seconds
        omitted: OptionalSeconds = optional_seconds(None)  # noqa: RUF009 - None

    convert_timedeltas(options := Options(timedelta(minutes=1)), "given", "omitted")
    assert options == Options(60.0, None)


def test_retries_and_types_are_checked():
    assert check_retry(0) == 0
    with pytest.raises(ConfigError, match="retry is True"):
        check_retry(True)
    check_type("path", None, str | None, "a path")
    with pytest.raises(ConfigError, match="path is of type int: it must be a path"):
        check_type("path", 5, str | None, "a path")
