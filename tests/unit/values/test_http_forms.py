"""Over HTTP, pydantic formats a model, and the parts that it does not know have their plain form."""

from typing import Annotated

import numpy as np
import pytest
from pydantic import Field, PlainSerializer, create_model

from clusterkit import register_type
from clusterkit.values.typed import ValueType


class Weight:
    def __init__(self, grams):
        self.grams = grams


class NetWeight(Weight): ...


register_type(Weight, pack=lambda weight: {"grams": weight.grams}, unpack=lambda sent: Weight(**sent))


def served(annotation, value, **config):
    fields = {"part": annotation, "cost": (int, Field(1, exclude=True))}
    model = create_model("Parcel", __config__={"arbitrary_types_allowed": True, **config}, **fields)
    return ValueType(model).for_http(model(part=value))


@pytest.mark.parametrize(
    ("annotation", "value", "plain"),
    [
        (Weight, Weight(5), {"grams": 5}),
        (list[Weight | int], [NetWeight(5), 6], [{"grams": 5}, 6]),
        (Annotated[Weight, PlainSerializer(lambda weight: f"{weight.grams} g")], Weight(5), "5 g"),
        (np.ndarray, np.array([[1, 2]]), [[1, 2]]),
        (np.ndarray, np.array(["ab"]), ["ab"]),
        (np.ndarray, np.array([1.5], np.float16), [1.5]),
        (np.ndarray, np.array(["2026-03-01"], "datetime64[D]"), ["2026-03-01"]),
        (np.float32, np.float32(1.5), 1.5),
        (np.float64, np.float64(1.5), 1.5),
    ],
)
def test_a_part_has_its_plain_form_unless_it_has_a_serializer(annotation, value, plain):
    assert served(annotation, value) == {"part": plain}


def test_a_part_without_any_form_is_named():
    with pytest.raises(TypeError, match="slice has no JSON form"):
        served(object, slice(1))


def test_binary_data_needs_the_setting_of_its_model():
    with pytest.raises(ValueError, match="utf-8"):
        served(bytes, b"\xff")
    assert served(bytes, b"\xff", ser_json_bytes="base64") == {"part": "_w=="}
