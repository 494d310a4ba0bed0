"""A program's `message` classes may derive from the library's generic ones."""

from dataclasses import dataclass

import pytest

from clusterkit import Item, KeyPut, TopicMessage, UnsupportedPayload, message
from clusterkit.core.values.payload import decode, encode


@pytest.mark.parametrize(
    ("base", "fields"),
    [
        (Item, {"version": "1", "siblings": (1, "two")}),
        (KeyPut, {"key": "ada", "version": "1"}),
        (TopicMessage, {"topic": "room", "sender": "a", "stamp": 7}),
    ],
)
def test_a_subclass_travels_with_any_value_and_its_other_fields_are_checked(base, fields):
    @message(name=f"Forwarded{base.__name__}")
    @dataclass(frozen=True)
    class Forwarded(base):
        via: str = ""

    forwarded = Forwarded(value={"pears": [2]}, via="b", **fields)
    assert decode(encode(forwarded)) == forwarded
    with pytest.raises(UnsupportedPayload, match="via"):
        encode(Forwarded(value=1, via=2, **fields))
