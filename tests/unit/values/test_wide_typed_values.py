"""A ``type=`` refuses a container with too many elements before it converts them."""

from dataclasses import dataclass

import numpy as np
import pytest

from clusterkit import UnsupportedPayload, message, register_type
from clusterkit.core.values.payload import MAX_WIDTH, decode, encode_wide
from clusterkit.core.values.typed import value_type_of
from clusterkit.services.store.limits import pack, unpack


class Part:
    """Counts its conversions."""

    conversions = 0

    def pack(self):
        Part.conversions += 1
        return 0


register_type(Part, pack=Part.pack, unpack=lambda _: Part(), name="Part")


@dataclass
class Order:
    parts: list[Part] | None


@message
@dataclass
class Shipment:
    parts: list[Part]


@pytest.mark.parametrize(
    ("kind", "make", "path"),
    [
        (list[Part], list, "value"),
        (tuple[Part, ...], tuple, "value"),
        (set[Part], set, "value"),
        (dict[int, Part], lambda parts: dict(enumerate(parts)), "value"),
        (Order, Order, "value.parts"),
        (Shipment, Shipment, "value.parts"),
    ],
)
def test_no_element_of_a_wide_container_is_converted(kind, make, path):
    Part.conversions = 0
    with pytest.raises(UnsupportedPayload, match=f"{MAX_WIDTH + 1} elements") as refused:
        pack(make([Part() for _ in range(MAX_WIDTH + 1)]), kind=value_type_of(kind))
    assert (refused.value.path, Part.conversions) == (path, 0)


def test_the_longest_list_is_accepted():
    assert len(unpack(pack([Part()] * MAX_WIDTH, 1 << 24, value_type_of(list[Part])))) == MAX_WIDTH


def test_another_member_of_a_union_may_take_a_long_value():
    kind = value_type_of(np.ndarray | list[list[int]])
    assert unpack(pack(np.zeros((MAX_WIDTH + 1, 1), "u1"), kind=kind), kind=kind).shape == (MAX_WIDTH + 1, 1)


def test_a_message_may_be_wide_after_a_refusal():
    kind, parts = value_type_of(list[Part]), [Part()] * (MAX_WIDTH + 1)
    with pytest.raises(UnsupportedPayload):
        pack(parts, kind=kind)
    assert len(decode(encode_wide(parts, "result", kind), "result", kind)) == len(parts)
