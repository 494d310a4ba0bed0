"""Durations and sizes as people write them."""

import pytest

from clusterkit.base.units import parse_duration, parse_size


@pytest.mark.parametrize(("text", "seconds"), [("5", 5), ("250ms", 0.25), ("1m30s", 90), ("2 h", 7200)])
def test_durations_are_parsed_to_seconds(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(("text", "size"), [("100", 100), ("64MB", 64_000_000), ("64 MiB", 64 << 20), ("1.5k", 1500)])
def test_sizes_are_parsed_to_bytes(text, size):
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "soon", "5 parsecs", "1.5 bytes"])
@pytest.mark.parametrize("parse", [parse_duration, parse_size])
def test_invalid_duration_or_size_is_rejected(parse, text):
    with pytest.raises(ValueError, match="is not a"):
        parse(text)
