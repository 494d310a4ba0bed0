"""The arguments of a call without the fields that have their defaults."""

from dataclasses import dataclass, field
from decimal import Decimal
from uuid import UUID, uuid4

import numpy as np
import pytest
from msgpack import unpackb
from pydantic import BaseModel, ConfigDict, Field

from clusterkit import message
from clusterkit.core.values.canonical import canonical
from clusterkit.core.values.packer import pack
from clusterkit.core.values.payload import convert
from clusterkit.core.values.signatures import function_signature
from clusterkit.services.keyed.model.defaults import without_defaults


@dataclass(frozen=True)
class Fee:
    cents: int = 0


@dataclass
class Payment:
    cents: int
    memo: str | None = None
    rate: Decimal = Decimal(1)
    tags: list[str] | None = field(default_factory=list[str])
    fee: Fee = field(default_factory=Fee)


@message
@dataclass
class Event:
    name: str
    retries: int = 3


class Order(BaseModel):
    model_config = ConfigDict(extra="allow")
    id: UUID = Field(default_factory=uuid4)
    lines: list[int] = []


@dataclass
class Image:
    pixels: np.ndarray = field(default_factory=list)
    mask: np.ndarray | None = None


def handler(value: Payment | Event | Order | Image | dict[int, set[Fee]] | dict[str, None]) -> None: ...


def brief(value):
    converted = convert((value,), "args", function_signature(handler).arguments)
    return canonical(unpackb(pack(without_defaults(converted))))


@pytest.mark.parametrize(
    ("value", "kept", "dropped"),
    [
        (Payment(30), ["cents"], ["memo", "rate", "tags", "fee"]),
        (Payment(0, "", Decimal(2), ["a"], Fee(1)), ["cents", "memo", "rate", "tags", "fee"], []),
        (Payment(0, tags=None), ["tags"], []),
        (Event("paid"), ["name"], ["retries"]),
        (Event("paid", 0), ["name", "retries"], []),
        (Order(note=None), ["id", "note"], ["lines"]),
        (Order(lines=[1]), ["lines"], []),
        (Image(np.zeros(2)), ["pixels"], ["mask"]),
        ({1: {Fee()}}, [], ["cents"]),
        ({"memo": None}, ["memo"], []),
    ],
)
def test_only_the_fields_with_their_defaults_are_left_out(value, kept, dropped):
    assert [name for name in kept + dropped if f"'{name}':" in brief(value)] == kept


def test_a_default_that_cannot_be_compared_stays():
    class Odd(int):
        __hash__ = int.__hash__

        def __eq__(self, other):
            raise ValueError

    @message
    @dataclass
    class Count:
        value: int = Odd(1)

    assert "'value':1" in canonical(unpackb(pack(without_defaults(Count(1)))))
