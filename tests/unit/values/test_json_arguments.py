"""The text of an argument on the command line gets the type of its parameter."""

from decimal import Decimal
from typing import Any

import pytest

from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.json_arguments import exact_number, from_text


@pytest.mark.parametrize(
    ("annotation", "text", "value"),
    [
        (Decimal, "1.10", Decimal("1.10")),
        (float, "0.0", 0.0),
        (Any, "[1.5]", [1.5]),
        (str, '"7"', "7"),
        (str, "7", "7"),
        (str, "ada", "ada"),
        (bool, "False", False),
    ],
)
def test_a_named_argument_is_json_of_its_type_or_stands_for_itself(annotation, text, value):
    assert repr(from_text(codec_of(annotation), text, is_named=True)) == repr(value)


@pytest.mark.parametrize(("annotation", "text", "is_named"), [(str, "ada", False), (str, "7", False), (int, "x", True)])
def test_any_other_text_is_refused(annotation, text, is_named):
    with pytest.raises(Mismatch):
        from_text(codec_of(annotation), text, is_named=is_named)


@pytest.mark.parametrize("text", ["1e999", "1e-999", "1e99999999999999999999"])
def test_a_number_beyond_the_range_of_a_float_is_refused(text):
    with pytest.raises(Mismatch, match="would become"):
        from_text(codec_of(float), text, is_named=False)


def test_a_number_is_exact_only_if_a_float_keeps_its_digits():
    assert exact_number("1.10") == 1.1
    with pytest.raises(Mismatch, match="would become"):
        exact_number("0.10000000000000000001")
