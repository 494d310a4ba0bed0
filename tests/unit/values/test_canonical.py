"""Equal arguments give the same string, and different ones do not."""

import pytest
from msgpack import ExtType, packb

from clusterkit.core.values.canonical import canonical


def tagged(tag, content):
    return ExtType(2, packb([tag, content]))


@pytest.mark.parametrize(
    ("first", "second", "different"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1}),
        (tagged("set", [1, 2]), tagged("frozenset", [2, 1]), [1, 2]),
        (tagged("map", [[1, 2], ["a", "b"]]), tagged("map", [[2, 1], ["b", "a"]]), tagged("map", [[1, 2], ["b", "a"]])),
        (tagged("shop.Price", [1]), tagged("shop.Price", [1.0]), tagged("shop.Weight", [1])),
        ([1, 2], (1.0, 2), [2, 1]),
        (1, 1.0, "1"),
    ],
)
def test_only_equal_values_agree(first, second, different):
    assert canonical(first) == canonical(second) != canonical(different)
