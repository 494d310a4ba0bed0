"""Validators and ``__post_init__`` may refuse a received object, but change only what is missing or of another type."""

from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import count
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, RootModel, create_model, model_validator
from typing_extensions import TypedDict

from clusterkit import ValueUnreadable, message, register_type
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.codecs.loader import _is_part, _is_same
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.signatures import LazyCodec
from clusterkit.core.values.typed import value_type_of
from clusterkit.services.store.limits import pack, unpack

NUMBERS = count()


def read(value, kind=None):
    return unpack(pack(value, kind=value_type_of(type(value))), kind=value_type_of(kind or type(value)))


def model(name="Row", **fields):
    return create_model(name, **fields)


@dataclass
class Line:
    cents: int


@dataclass(frozen=True, slots=True)
class Order:
    lines: list[Line]
    tags: dict[str, set[str]]
    id: int = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "id", next(NUMBERS))
        self.tags["all"].add(f"seen {self.id}")
        self.lines.append(Line(1))
        for line in self.lines:
            line.cents *= 2


@message
@dataclass
class Note:
    words: list[str]
    number: int = 0

    def __post_init__(self):
        self.words.append("!")
        self.number += 1


class Taxed(BaseModel):
    cents: int

    @model_validator(mode="after")
    def add_tax(self):
        self.cents += 20
        return self


class Basket(BaseModel):
    """It has no validator, but pydantic runs those of its lines again."""

    lines: dict[int, Taxed]


class Doubled(RootModel[list[Annotated[int, AfterValidator(lambda number: 2 * number)]]]):
    pass


class Open(BaseModel, extra="allow"):
    @model_validator(mode="before")
    @classmethod
    def shout(cls, data):
        return {name: f"{text}!" for name, text in data.items()}


@dataclass
class Frames:
    parts: list[bytearray]

    def __post_init__(self):
        self.parts[0].append(0)


class Stripped(BaseModel, str_strip_whitespace=True):
    name: str


@pytest.mark.parametrize(
    "value",
    [
        Order([Line(5)], {"all": set()}),
        Note(["a"]),
        Frames([bytearray(b"x")]),
        Taxed(cents=100),
        Basket(lines={7: Taxed(cents=100)}),
        Doubled([1, 2]),
        Open(word="a"),
        Stripped.model_construct(name=" a "),
    ],
    ids=lambda value: type(value).__name__,
)
def test_an_object_arrives_equal_whatever_its_class_does_when_it_is_built(value):
    assert read(value) == value


def test_a_decimal_keeps_its_digits_although_the_validated_one_is_equal():
    row = model(price=Annotated[Decimal, AfterValidator(Decimal.normalize)]).model_construct(price=Decimal("1.10"))
    assert str(read(row).price) == "1.10"


@dataclass
class Picture:
    pixels: np.ndarray

    def __post_init__(self):
        self.pixels /= 2


def test_an_array_is_not_scaled_again():
    assert read(Picture(np.array([4.0]))).pixels.tolist() == [2.0]


@dataclass
class Indexed:
    lines: list[Line]

    def __post_init__(self):
        if not self.lines:
            raise ValueError("it is empty")
        self.first, self.all = self.lines[0], self.lines


def test_post_init_still_refuses_and_its_other_attributes_refer_to_the_fields():
    made = read(Indexed([Line(1)]))
    assert made.first is made.lines[0]
    assert made.all is made.lines
    lax = make_dataclass("Indexed", [("lines", list[Line])], namespace={"__module__": __name__})
    lax.__module__ = __name__
    with pytest.raises(ValueUnreadable, match="it is empty"):
        read(lax([]), Indexed)


@pytest.mark.parametrize(
    ("hint", "convert", "parts"),
    [
        (Sequence[int], tuple, [1, 2]),
        (Any, tuple, [1, 2]),
        (Sequence[int], np.array, [1, 2]),
        (Sequence[float], np.array, [1.0, np.nan]),
        (list[list[float]], np.float32, [[1.0], [np.nan]]),
    ],
)
def test_a_class_that_does_not_travel_is_restored_by_post_init(hint, convert, parts):
    def post_init(self):
        self.parts = convert(self.parts)

    value = make_dataclass("Row", [("parts", hint)], namespace={"__post_init__": post_init})(parts)
    assert type(read(value).parts) is type(value.parts)


class Place(TypedDict):
    city: str
    country: str


@pytest.mark.parametrize(
    ("old", "value", "new", "convert", "expected"),
    [
        (str, "7", int, lambda old: int(old) + 1, 8),
        (list[str], ["7"], list[int], lambda old: old, [7]),
        (str, "open", Literal["active"], lambda _: "active", "active"),
        (dict, {"city": "Oslo"}, Place, lambda old: old | {"country": "NO"}, {"city": "Oslo", "country": "NO"}),
    ],
)
def test_a_field_of_another_type_is_converted(old, value, new, convert, expected):
    newer = model(part=Annotated[new, BeforeValidator(convert)], count=Annotated[int, AfterValidator(lambda n: n + 1)])
    older = model(part=old, count=int)
    packed = encode(older(part=value, count=1), codec=LazyCodec(lambda: codec_of(older)))
    assert vars(decode(packed, codec=LazyCodec(lambda: codec_of(newer)))) == {"part": expected, "count": 1}


def test_a_missing_field_is_filled_in_also_by_the_enclosing_object():
    def fill(self):
        for line in self.lines:
            line.currency, line.cents = "EUR", line.cents + 20
        return self

    old_line, new_line = model("Line", cents=int), model("Line", cents=int, currency=(str, Field("")))
    newer = model(lines=list[new_line], __validators__={"fill": model_validator(mode="after")(fill)})
    stored = model(lines=list[old_line])(lines=[old_line(cents=100)])
    assert vars(read(stored, newer).lines[0]) == {"cents": 100, "currency": "EUR"}


def test_plain_data_is_converted_like_json():
    assert unpack(pack({"cents": 100}), kind=value_type_of(Taxed)).cents == 120


BERLIN = ZoneInfo("Europe/Berlin")


@dataclass
class Sale:
    at: datetime
    details: dict[str, Any]

    def __post_init__(self):
        self.at, self.details["at"] = self.at.astimezone(BERLIN), self.details["at"].astimezone(BERLIN)


def test_post_init_may_restore_a_zone_that_did_not_travel():
    now = datetime(2027, 1, 1, tzinfo=UTC)
    sale = Sale(now, {"at": now})
    sale.at = now  # as 0.12.0 has stored it
    made = read(sale)
    assert (made.at.tzinfo, made.details["at"].tzinfo) == (BERLIN, BERLIN)


@dataclass
class Stock:
    lines: list[Line]
    by_cents: dict[int, Line]
    _hash: int = field(init=False, compare=False)

    def __post_init__(self):
        self.by_cents.update((line.cents, line) for line in self.lines)
        self._hash = next(NUMBERS)


def test_post_init_may_share_equal_objects_and_renew_a_private_field():
    made = read(stock := Stock([Line(1)], {}))
    assert made.by_cents[1] is made.lines[0]
    assert made._hash > stock._hash


@dataclass
class Tenant:
    visits: list[int]


TENANT = Tenant([])
register_type(Tenant, pack=lambda _: "acme", unpack=lambda _: TENANT)


@dataclass
class Visit:
    tenant: Tenant

    def __post_init__(self):
        self.tenant.visits.append(1)


def test_a_change_to_a_registered_object_is_not_undone():
    packed, before = pack(Visit(TENANT), kind=value_type_of(Visit)), len(TENANT.visits)
    unpack(packed, kind=value_type_of(Visit))
    assert len(TENANT.visits) == before + 1


def test_a_value_whose_comparison_raises_counts_as_changed():
    assert not _is_same(Decimal("sNaN"), Decimal(1))


@pytest.mark.parametrize(
    ("now", "is_part"),
    [([{"a": 1}], True), ([{"a": 2}], False), ([{"c": 1}], False), ([], False), (({"a": 1},), False)],
)
def test_a_part_of_a_value_lacks_only_keys_of_its_dicts(now, is_part):
    assert _is_part(now, [{"a": 1, "b": 2}]) == is_part
