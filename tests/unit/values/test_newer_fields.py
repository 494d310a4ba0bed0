"""What a model does with a field that it lacks: keep the value safe, convert the field, or drop one that is unused."""

import math
from dataclasses import dataclass
from decimal import Decimal
from itertools import count
from typing import Annotated, Any, TypedDict

import pytest
from pydantic import AfterValidator, AliasChoices, BaseModel, Field, PrivateAttr, create_model, model_validator

from clusterkit import ValueUnreadable, message, register_type
from clusterkit.core.values.payload import decode_plain
from clusterkit.core.values.typed import ValueType, value_type_of
from clusterkit.services.store.limits import pack, unpack
from tests.unit.values.test_value_type import updated

TICKS = count()


class Money:
    """A class without ``==``. Each object has another hash."""

    def __init__(self, cents):
        self.cents = cents
        self._hash = next(TICKS) ** 2 // 3

    def __hash__(self):
        return self._hash


register_type(Money, pack=lambda money: money.cents, unpack=Money)


@message
@dataclass
class Price:
    money: Money


class Address(BaseModel):
    city: str
    _loaded_at: int = PrivateAttr(default_factory=TICKS.__next__)


def model(prepare=None, extra=None, **fields):
    validators = {"prepare": model_validator(mode="before")(prepare)} if prepare else {}
    config = {"arbitrary_types_allowed": True, "extra": extra}
    return create_model("Row", __config__=config, __validators__=validators, **fields)


def read(value, kind):
    return unpack(pack(value, kind=value_type_of(type(value))), kind=value_type_of(kind))


def after_update(value, kind):
    """Return the stored fields after a program with the class ``kind`` has updated the value."""
    return decode_plain(updated(pack(value, kind=value_type_of(type(value))), kind))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (float, math.nan),
        (Money, Money(5)),
        (Price, Price(Money(5))),
        (Address, Address(city="Oslo")),
        *((set[Money], {Money(cents) for cents in range(size)}) for size in range(2, 30, 3)),
    ],
)
def test_an_update_does_not_drop_a_field_beside_a_value_that_never_equals_its_copy(annotation, value):
    newer = model(part=annotation, coupon=str)(part=value, coupon="SPRING")
    assert after_update(newer, model(part=annotation))["coupon"] == "SPRING"


@pytest.mark.parametrize("builds_per_tick", [1, 2, 3, 4])
@pytest.mark.parametrize("start", range(4))
def test_an_update_does_not_drop_a_field_whenever_the_clock_of_a_timestamp_ticks(builds_per_tick, start):
    builds = count(start)
    older = model(lambda data: data | {"changed_at": next(builds) // builds_per_tick}, changed_at=int)
    newer = model(changed_at=int, coupon=str)(changed_at=0, coupon="SPRING")
    assert after_update(newer, older) == {"changed_at": 0, "coupon": "SPRING"}


@pytest.mark.parametrize(
    ("annotation", "convert"),
    [
        (Money, lambda old: Money(old or 0)),
        (Price, lambda old: Price(Money(old or 0))),
        (dict[str, Any], lambda old: {"cents": old, "at": next(TICKS)}),
        (list[int], lambda old: [1, 2] if old else [2, 1]),
        (list[int], lambda old: [next(TICKS)] if old else []),
        (int, lambda old: 7 if old else next(TICKS)),
    ],
    ids=["no equality", "message", "beside a timestamp", "order", "random result", "random default"],
)
def test_an_update_accepts_a_field_that_a_validator_converts(annotation, convert):
    newer = model(lambda data: {"new": convert(data.get("old"))}, new=annotation)
    assert after_update(model(old=int)(old=150), newer).keys() == {"new"}


def test_a_strict_model_reads_an_unknown_field_only_if_it_was_never_set():
    newer, older = model(id=int, phone=(str | None, None)), model(extra="forbid", id=int)
    assert read(newer(id=1), older) == older(id=1)
    for phone in None, "123":
        with pytest.raises(ValueUnreadable, match="phone"):
            read(newer(id=1, phone=phone), older)


def test_a_strict_model_reads_and_keeps_an_unknown_default():
    value, older = model(id=int, fee=(Decimal, Decimal(2)))(id=1), model(extra="forbid", id=int)
    assert read(value, older) == older(id=1)
    assert after_update(value, older) == {"id": 1, "fee": "2"}


def test_a_strict_model_still_gets_an_unset_field_through_an_alias_or_a_validator():
    value = model(old=(int, 3))()
    aliased = model(extra="forbid", new=(int, Field(alias="old")))
    converting = model(lambda data: {"new": data["old"]}, extra="forbid", new=int)
    assert [read(value, kind).new for kind in (aliased, converting)] == [3, 3]


@pytest.mark.parametrize("extra", [None, "forbid", "allow", "ignore"])
@pytest.mark.parametrize("alias", ["cost", AliasChoices("price", "cost")])
def test_a_renamed_field_is_read_by_its_alias(alias, extra):
    old = model(cost=Decimal)(cost=Decimal("1.10"))
    new = model(extra=extra, price=(Decimal, Field(Decimal(0), validation_alias=alias)))
    assert read(old, new).model_dump(exclude_unset=True) == {"price": Decimal("1.10")}
    assert after_update(old, new) == {"price": "1.10"}


def test_a_renamed_field_is_not_validated_twice_and_stays_unset():
    doubled = Annotated[int, AfterValidator(lambda cents: cents * 2)]
    old, new = model(cost=(doubled, 7)), model(price=(doubled, Field(0, alias="cost")))
    assert read(old(cost=2), new).price == 4
    assert (read(old(), new).price, read(old(), new).model_fields_set) == (7, set())


def test_a_model_sees_its_raw_input_before_an_alias_is_followed():
    def to_cents(data):
        return {"cents": data["euros"] * 100} if "euros" in data else data

    old, cents = model(euros=int)(euros=2), (int, Field(0, validation_alias=AliasChoices("cents", "euros")))
    assert read(old, model(to_cents, cents=cents)).cents == 200
    assert read(old, model(lambda data: data, cents=cents)).cents == 2


def test_a_new_field_does_not_take_the_value_of_a_field_that_its_alias_names():
    new = model(name=(str, Field(alias="title")), author=(str, Field("nobody", alias="name")))
    assert read(model(name=str)(name="Pears"), new).model_dump() == {"name": "Pears", "author": "nobody"}


def test_a_strict_model_reports_an_unset_field_with_data_that_it_reads_past():
    newer, dropped = model(id=int, tags=(list[str], []), notes=(list[str], []))(id=1), []
    newer.tags.append("urgent")
    older = ValueType(model(extra="forbid", id=int))
    older.on_dropped = dropped.append
    assert unpack(pack(newer, kind=ValueType(type(newer))), kind=older).id == 1
    assert {name.rpartition(".")[2] for name in dropped} == {"tags"}


def test_an_update_keeps_the_unknown_keys_of_a_typed_dict_that_a_validator_has_dropped():
    class Line(TypedDict):
        sku: str

    lines = [{"sku": "fig", "note": "ripe"}]
    older = model(lambda data: data, lines=list[Line] | int)
    assert after_update(model(lines=list[dict[str, str]])(lines=lines), older) == {"lines": lines}
