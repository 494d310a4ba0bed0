"""Which fields are certain to be loaded as they are."""

from datetime import UTC, datetime
from functools import reduce
from pathlib import Path, PurePosixPath
from typing import Any, TypedDict

import pytest

from clusterkit.keyed.survey import Survey
from clusterkit.wire.annotations import codec_of
from clusterkit.wire.payload_checks import MAX_DEPTH, MAX_WIDTH


class Line(TypedDict):
    count: int


def survey_of(value: Any, hint: Any) -> Survey:
    survey = Survey({})
    survey.add("thing", value, codec_of(hint))
    return survey


@pytest.mark.parametrize(
    ("value", "hint", "is_regular"),
    [
        ((1, 2, 3), tuple[int, ...], True),
        ((1, (2,)), tuple[int, ...], False),
        ({"count": 1}, Line, True),
        (bytearray(b"a"), bytearray, True),
        (Path("a"), Path, True),
        (PurePosixPath("a"), Path, False),
        (datetime(2030, 1, 2, tzinfo=UTC), datetime, True),
    ],
)
def test_a_value_is_regular_if_its_codec_builds_its_types(value: Any, hint: Any, is_regular: bool) -> None:
    assert (not survey_of(value, hint).irregular) == is_regular


def test_a_typed_dict_with_another_key_is_irregular() -> None:
    class Pair(TypedDict):
        ends: tuple[int, int]

    assert not survey_of({"ends": (1, 2)}, Pair).irregular
    assert survey_of({"ends": (1, 2), "more": 3}, Pair).irregular == {"thing"}


def test_what_is_too_deep_or_too_wide_is_left_to_the_checks_of_payloads() -> None:
    deep = reduce(lambda inner, _: [inner], range(MAX_DEPTH), [])
    assert [survey_of(value, list).is_ready for value in ([[0]], deep, [0] * (MAX_WIDTH + 1))] == [True, False, False]
