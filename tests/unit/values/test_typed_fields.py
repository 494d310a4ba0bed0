"""Message fields accept the same types as handlers (dates, decimals, sets, models) and are checked strictly."""

from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple

import msgpack
import numpy as np
import pytest
from pydantic import BaseModel

from clusterkit.core.values import message_types
from clusterkit.core.values.message_types import message
from clusterkit.core.values.payload import MESSAGE_EXT, TYPED_EXT, PayloadError, decode, encode
from clusterkit.errors import UnsupportedPayload

DAY, PI = date(2026, 1, 2), Decimal("3.1")


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_types, "_types", dict(message_types._types))


class Shape(Enum):
    ROUND = 1


class Point(NamedTuple):
    x: int
    y: int


class Model(BaseModel):
    price: Decimal


@dataclass
class Plain:
    day: date


@message(name="test.Bill")
@dataclass
class Bill:
    total: Decimal
    days: dict[int, set[date]] = field(default_factory=dict)
    shape: Shape | None = None
    point: Point = field(default_factory=lambda: Point(0, 0))
    model: Model | None = None
    plain: list[Plain] = field(default_factory=list)
    parts: "list[Bill]" = field(default_factory=list)
    share: np.float64 = field(default_factory=lambda: np.float64(0.5))
    other: Any = None


def test_message_with_typed_fields_survives_a_round_trip() -> None:
    part = Bill(PI, shape=Shape.ROUND, point=Point(1, 2), model=Model(price=PI), plain=[Plain(DAY)])
    bill = Bill(PI, {5: {DAY}}, parts=[part])
    [arrived] = decode(encode([bill]))
    assert arrived == bill
    assert type(arrived.parts[0].point) is Point
    assert type(arrived.share) is np.float64


UNSENT: list[tuple[Bill, str, str]] = [
    (Bill("3.1"), "args[0].total", "expected Decimal, got str"),  # type: ignore[arg-type]
    (Bill(DAY), "args[0].total", "datetime.date cannot be sent"),  # type: ignore[arg-type]
    (Bill(PI, {5: {DAY, PI}}), "args[0].days[5]", "decimal.Decimal cannot be sent"),  # type: ignore[arg-type]
    (Bill(PI, plain=[Plain(PI)]), "args[0].plain[0].day", "decimal.Decimal cannot be sent"),  # type: ignore[arg-type]
    (Bill(PI, other=DAY), "args[0].other", "datetime.date cannot be sent"),
    (Bill(PI, other=2**70), "args[0].other", "the int has 71 bits"),
]


@pytest.mark.parametrize(("bill", "path", "says"), UNSENT)
def test_sender_rejects_a_value_that_does_not_match_its_field(bill: Bill, path: str, says: str) -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode([bill])
    assert says in str(caught.value)
    assert caught.value.path.startswith(path)


def typed(tag: str, value: Any) -> msgpack.ExtType:
    return msgpack.ExtType(TYPED_EXT, msgpack.packb([tag, value]))


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"total": "3.1"}, "args.total: expected Decimal, got str"),
        ({"total": typed("date", "2026-01-02")}, "args.total: got a value of type 'date'"),
        ({"total": typed("Decimal", "much")}, "args.total: not a valid Decimal"),
        ({"total": typed("Decimal", "1"), "other": typed("Decimal", "1")}, "args.other: got a value of type 'Decimal'"),
        ({"total": typed("Decimal", "1"), "days": typed("map", [[1], [[]]])}, "expected a set of date, got list"),
    ],
)
def test_receiver_rejects_a_value_that_does_not_match_its_field(fields: dict[str, Any], says: str) -> None:
    packed = msgpack.packb(msgpack.ExtType(MESSAGE_EXT, msgpack.packb(["test.Bill", fields])))
    with pytest.raises(PayloadError) as caught:
        decode(packed)
    assert says in str(caught.value)
