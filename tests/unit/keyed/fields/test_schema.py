"""Fields of actors, and states that outlive the class which saved them."""

from collections import Counter, defaultdict
from copy import copy
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from functools import cached_property
from typing import Any, ClassVar

import numpy as np
import pytest
from pydantic import BaseModel

from clusterkit import ConfigError, UnsupportedPayload
from clusterkit.services.keyed.fields.schema import Schema, missing_defaults


@dataclass
class Line:
    price: Decimal
    day: date


def schema_of(attributes: dict[str, Any] | None = None, **annotations: Any) -> Schema:
    cls = type("Cart", (), {"__annotations__": annotations, **(attributes or {})})
    return Schema(cls, cls, {"key"})


def restored(writer: Schema, reader: Schema, **values: Any) -> tuple[Any, dict[str, bytes]]:
    old, new = writer.new(), reader.new()
    old.__dict__.update(values)
    return new, reader.restore(new, writer.pack(old, {}), writer.types)


def test_fields_and_initial_values_come_from_annotations_and_init() -> None:
    attributes: dict[str, Any] = {
        "__init__": lambda self: self.__dict__.update(visits=0, _client=object()),
        "tags": ["new"],
    }
    others = {"key": str, "_cache": dict, "limit": ClassVar[int]}
    schema = schema_of(attributes, tags=list[str], day=date | None, lines=defaultdict[str, list[int]], n=int, **others)
    assert list(schema.types) == ["tags", "day", "lines", "n", "visits"]
    schema.new().tags.append("shared")
    cart = schema.new()
    assert (cart.tags, cart.day, cart.lines["any"], cart.n, cart.visits) == (["new"], None, [], 0, 0)


@pytest.mark.parametrize(("hint", "text"), [(date, "needs a default"), ("Nowhere", "import"), (object, "cannot be")])
def test_unusable_field_raises_an_error_with_its_name(hint: Any, text: str) -> None:
    with pytest.raises(ConfigError, match=f"{text}.*begin its name with _") as caught:
        schema_of(thing=hint).pack_defaults()
    assert "thing" in str(caught.value)


def test_values_are_restored_with_their_annotated_types() -> None:
    schema = schema_of(lines=dict[int, Line], seen=set[str], pair=tuple[int, int], count=int)
    values = {"lines": {7: Line(Decimal("1.10"), date(2030, 1, 1))}, "seen": {"a"}, "pair": (1, 2), "count": None}
    assert vars(restored(schema, schema, **values)[0]) == values


def test_nested_change_is_detected_even_between_equal_values() -> None:
    schema = schema_of({"items": {"a": [1]}}, items=Any)
    cart, last = schema.new(), schema.pack_defaults()
    assert schema.pack(cart, {}, last) == last
    cart.items["a"][0] = True
    assert schema.pack(cart, {}, last) != last


def test_a_new_field_has_its_default_and_a_wider_type_needs_no_migration() -> None:
    later = schema_of({"coupon": "none", "migrate": lambda *_: 1 / 0}, count=float | None, coupon=str)
    assert vars(restored(schema_of(count=int), later, count=3)[0]) == {"count": 3, "coupon": "none"}


@pytest.mark.parametrize("attributes", [{}, {"migrate": lambda _, old: old}])
def test_older_code_keeps_the_fields_of_newer_code(attributes: dict[str, Any]) -> None:
    older, newer = schema_of(attributes, count=int), schema_of(count=int, total=Decimal)
    cart, unknown = restored(newer, older, total=Decimal(5))
    cart.count = 2
    newer.restore(again := newer.new(), older.pack(cart, unknown), older.types)
    assert vars(again) == {"count": 2, "total": Decimal(5)}


def test_migrate_gets_compatible_fields_typed_and_the_others_as_plain_data() -> None:
    def migrate(_: object, old: dict[str, Any]) -> dict[str, Any]:
        assert old == {"total": Decimal(5), "tax": "0.5", "seen": ["a"]}
        return {"total": old["total"] + Decimal(old["tax"]), "seen": len(old["seen"])}

    older, newer = (
        schema_of(total=Decimal, tax=Decimal, seen=set[str]),
        schema_of({"migrate": migrate}, total=Decimal, seen=int),
    )
    cart, unknown = restored(older, newer, total=Decimal(5), tax=Decimal("0.5"), seen={"a"})
    assert (vars(cart), unknown) == ({"total": Decimal("5.5"), "seen": 1}, {})


@pytest.mark.parametrize(
    ("migrate", "text"),
    [
        (None, "count: .*migrate"),
        (lambda *_: None, "must return the fields"),
        (lambda *_: {"cuont": 3}, "'cuont', but the class has no such field"),
        (lambda _, old: old, "count: the saved value does not have the type"),
    ],
)
def test_a_state_that_is_not_converted_is_refused(migrate: Any, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        restored(schema_of(count=str), schema_of({"migrate": migrate}, count=int), count="three")


@pytest.mark.parametrize("value", [Counter(), defaultdict(list), Decimal(0), ()])
def test_default_without_an_annotation_keeps_its_type(value: Any) -> None:
    schema = schema_of({"__init__": lambda self: setattr(self, "thing", copy(value))})
    schema.pack_defaults()
    loaded = restored(schema, schema_of({"__init__": lambda self: setattr(self, "thing", None)}))[0].thing
    assert (repr(loaded), schema.take_warnings()) == (repr(value), [])


def test_assigned_value_that_would_lose_its_type_causes_one_warning() -> None:
    class Visits(Counter):
        pass

    schema = schema_of(visits=dict[str, int])
    cart = schema.new()
    for letters in ("a", "ab"):
        cart.visits = Visits(letters)
        schema.pack(cart, {})
    assert ["Cart.visits" in warning for warning in schema.take_warnings()] == [True]


def test_a_cached_property_that_init_sets_is_a_field() -> None:
    schema = schema_of({"total": cached_property(lambda _: 0), "__init__": lambda self: setattr(self, "total", 1)})
    assert restored(schema, schema, total=2)[0].total == 2


def test_an_object_gets_the_defaults_that_it_lacks() -> None:
    annotations = {"items": list[str], "anything": Any, "day": date, "count": int, "_cache": dict, "tags": set}
    cart = type("Cart", (), {"__annotations__": annotations, "count": 3, "tags": {"new"}})()
    defaults = missing_defaults(cart, ())
    assert defaults == {"items": [], "anything": None, "tags": {"new"}}
    assert defaults["tags"] is not cart.tags


def test_dataclass_field_default_is_rejected_with_an_explanation() -> None:
    with pytest.raises(ConfigError, match=r"Cart\.things needs no field"):
        schema_of({"things": field(default_factory=list)}, things=list[str])


@dataclass
class Stock:
    left: int = 0

    def __post_init__(self) -> None:
        if self.left < 0:
            raise ValueError("oversold")


def test_an_object_that_its_class_would_refuse_to_load_is_not_saved() -> None:
    schema = schema_of(stock=Stock)
    cart, last = schema.new(), schema.pack_defaults()
    cart.stock.left -= 1
    with pytest.raises(UnsupportedPayload, match=r"stock.*oversold"):
        schema.pack(cart, {}, last)


class Tally(BaseModel):
    count: int = 0


@pytest.mark.parametrize(("value", "is_chosen"), [(Tally(), False), (Tally(count=3), True), (np.array(3), True)])
def test_a_model_or_an_array_from_init_counts_as_chosen_unless_it_is_blank(value: Any, is_chosen: bool) -> None:
    schema = schema_of({"__init__": lambda self: setattr(self, "thing", copy(value))}, thing=type(value))
    assert schema.chooses_values is is_chosen


def test_a_constructor_that_reads_the_key_is_pointed_to_init() -> None:
    with pytest.raises(AttributeError, match="read it in `init`"):
        schema_of({"__init__": lambda self: self.key})


@pytest.mark.parametrize("read", [lambda self: self.name, lambda _: object().key], ids=["another name", "not its own"])
def test_another_missing_attribute_in_a_constructor_keeps_its_error(read) -> None:
    with pytest.raises(AttributeError, match=r"object has no attribute '\w+'$"):
        schema_of({"__init__": read})


def test_a_value_that_would_work_differently_once_loaded_is_refused_by_a_strict_save() -> None:
    schema = schema_of({"counts": {}}, counts=dict[str, int])
    actor = schema.new()
    actor.counts = defaultdict(lambda: 5)
    with pytest.raises(UnsupportedPayload, match="default_factory"):
        schema.pack(actor, {}, is_strict=True)
    schema.pack(actor, {})
    assert "default_factory" in schema.take_warnings()[0]
