"""``migrate`` for nested objects."""

from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Any, TypedDict

import pytest

from tests.unit.keyed.releases import KINDS, Release, record

each_kind = pytest.mark.parametrize("kind", KINDS)


@each_kind
@pytest.mark.parametrize("builds", [False, True])
def test_a_renamed_or_retyped_field_is_converted(kind: str, builds: bool) -> None:
    line = record(kind, cost=(Decimal, Decimal("1.10")), count=(str, "3"), days=(frozenset[date], frozenset()))
    stored = Release(lines=dict[int, line | None]).save(lines={7: line(days=frozenset({date(2030, 1, 1)})), 8: None})
    line = record(kind, price=(Decimal, Decimal(0)), count=(int, 0), days=(frozenset[date], frozenset()))
    expected = {7: line(price=Decimal("1.10"), count=3, days=frozenset({date(2030, 1, 1)})), 8: None}

    def migrate(_: object, old: dict[str, Any]) -> dict[str, Any]:
        first = old["lines"]["7"]
        assert first == {"cost": "1.10", "count": "3", "days": ["2030-01-01"]}
        first.update(price=first.pop("cost"), count=int(first["count"]))
        return {"lines": expected} if builds else old

    new = Release(stored, {"migrate": migrate}, lines=dict[int, line | None])
    assert new.actor.lines == expected
    assert Release(new.save(), {"migrate": lambda *_: 1 / 0}, lines=dict[int, line | None]).actor.lines == expected


@each_kind
def test_a_rename_alone_calls_migrate_and_a_wrong_result_is_refused(kind: str) -> None:
    stored = Release(line=record(kind, title=(str, "fig"))).save()
    line = record(kind, sku=(str, ""))
    renames = {"migrate": lambda _, old: {"line": {"sku": old["line"]["title"], "note": "kept"}}}
    new = Release(stored, renames, line=line)
    assert (new.actor.line, b"kept" in new.save()) == (line(sku="fig"), True)
    for wrong in ({"sku": 7}, object()):
        with pytest.raises((ValueError, TypeError), match=r"line|object"):
            Release(stored, {"migrate": lambda *_, wrong=wrong: {"line": wrong}}, line=line)


class Totals(TypedDict):
    net: Decimal


@dataclass
class Leaf:
    price: Decimal = Decimal(0)


@dataclass
class Branch:
    price: Decimal = Decimal(0)


@dataclass
class Basket:
    price: Decimal = Decimal(0)
    count: int = 0
    seen: set[int] | None = None
    extra: Any = None


def migrated(value: Any, hint: Any) -> Any:
    return Release(Release(former=int).save(), {"migrate": lambda *_: {"new": value}, "new": None}, new=hint).actor.new


@pytest.mark.parametrize(
    ("value", "hint", "expected"),
    [
        ([{"price": "2"}, Leaf()], list[Leaf], [Leaf(Decimal(2)), Leaf()]),
        ({"net": "2"}, Totals, {"net": Decimal(2)}),
        ({"a": [{"price": "2"}, {"b": 1}]}, dict[str, tuple[Leaf, Any]], {"a": (Leaf(Decimal(2)), {"b": 1})}),
        ({"2030-01-01": 1}, dict[date, int], {date(2030, 1, 1): 1}),
        (None, str, None),
        ({"7": 1}, dict[Decimal, int], {Decimal(7): 1}),
        ({"7": "2"}, dict[int | str, Decimal], {"7": Decimal(2)}),
        ({date(2030, 1, 1): "2"}, dict[date, Decimal], {date(2030, 1, 1): Decimal(2)}),
        (["2"], set[Decimal], {Decimal(2)}),
        ([{Decimal(1)}, ["2"]], list[set[Decimal]], [{Decimal(1)}, {Decimal(2)}]),
        ({"price": Decimal(2), "extra": [1]}, Basket, Basket(Decimal(2), extra=[1])),
        ({"count": None}, Basket, Basket(count=None)),
    ],
)
def test_plain_values_get_the_types_of_the_annotation(value: Any, hint: Any, expected: Any) -> None:
    assert migrated(value, hint) == expected


@pytest.mark.parametrize(("value", "hint"), [("fig", list[str]), ("fig", set[str]), ({"count": "3"}, Basket)])
def test_a_plain_value_of_another_type_is_refused(value: Any, hint: Any) -> None:
    with pytest.raises(ValueError, match="after migrate, new"):
        migrated(value, hint)


def test_a_recursive_type_is_converted_at_each_level() -> None:
    assert migrated({"net": "1", "parts": [{"net": "2", "parts": []}]}, Tree)["parts"][0]["net"] == Decimal(2)


class Tree(TypedDict):
    net: Decimal
    parts: "list[Tree]"


def test_a_dict_is_not_guessed_to_be_one_of_two_classes() -> None:
    with pytest.raises(ValueError, match="after migrate"):
        migrated({"price": "2"}, Leaf | Branch)


def test_migrate_is_not_called_for_a_state_that_fits() -> None:
    assert Release(Release(count=int).save(count=3), {"migrate": lambda *_: {}}, count=int).actor.count == 3


def test_a_plain_value_that_migrate_returns_untouched_must_fit_as_it_is() -> None:
    keep = {"migrate": lambda _, old: old}
    assert Release(Release(price=Decimal).save(price=Decimal(2)), keep, price=str).actor.price == "2"
    with pytest.raises(ValueError, match="after migrate, price"):
        Release(Release(price=str).save(price="2"), keep, price=Decimal)


def test_migrate_may_not_replace_an_outdated_value_by_a_none_that_does_not_fit() -> None:
    with pytest.raises(ValueError, match="after migrate, count"):
        Release(Release(count=str).save(count="3"), {"migrate": lambda *_: {"count": None}}, count=int)


def test_a_typed_dict_that_migrate_leaves_incomplete_is_reported() -> None:
    class Address(TypedDict):
        town: str
        street: str

    migration = {"migrate": lambda _, old: {"home": {"town": old["home"]}}}
    [warning] = Release(Release(home=str).save(home="Ulm"), migration, home=Address).schema.take_warnings()
    assert "lacks the key 'street'" in warning


def test_migrate_may_return_a_datetime_without_a_zone() -> None:
    parses = {"migrate": lambda _, old: {"at": datetime.fromisoformat(old["at"])}}
    assert Release(Release(at=str).save(at="2030-01-02"), parses, at=datetime | None).actor.at.day == 2


def test_an_unknown_field_that_migrate_has_made_plain_is_not_loaded_with_the_wrong_type() -> None:
    later = record("dataclass", sku=(str, ""), rebate=(Decimal, Decimal(1)))
    edits = {"migrate": lambda _, old: {"line": old["line"] | {"sku": "fig"}}}
    stored = Release(Release(line=later).save(), edits, line=record("dataclass", sku=(str, ""))).save()
    with pytest.raises(ValueError, match=r"line\.rebate.*migrate"):
        Release(stored, line=later)


def test_an_object_that_migrate_leaves_alone_is_not_checked_when_newer_code_returns() -> None:
    later, earlier = record("dataclass", sku=(str, ""), note=(str, None)), record("dataclass", sku=(str, ""))
    replaces = {"migrate": lambda _, old: old | {"gift": {"sku": "fig"}}}
    stored = Release(Release(line=later, gift=later).save(), replaces, line=earlier, gift=earlier).save()
    new = Release(stored, line=later, gift=later).actor
    assert (new.line, new.gift) == (later(), later(sku="fig"))


def test_a_field_that_has_not_changed_is_not_checked_after_migrate() -> None:
    stored = Release(count=int, former=int).save(count="many")
    assert Release(stored, {"migrate": lambda _, old: {"count": old["count"]}}, count=int).actor.count == "many"
