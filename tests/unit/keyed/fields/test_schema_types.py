"""Types that no annotation names, and the warnings for what a restart would change."""

import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from enum import Enum, IntEnum
from threading import Lock
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import pytest
from pydantic import BaseModel

from clusterkit import UnsupportedPayload, register_type
from clusterkit.services.keyed.fields.saved_values import FieldPacker
from clusterkit.services.keyed.model.snapshot import unpack_snapshot
from tests.support.state_values import describe
from tests.unit.keyed.releases import Release, set_in_init, warnings_for


class Level(IntEnum):
    LOW = 0
    HIGH = 1


class Colour(Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Line:
    sku: str = ""
    extra: Any = None


class Order(BaseModel):
    count: int = 0


@pytest.mark.parametrize(
    "value",
    [
        [(1, 2), [3], Point(4, 5)],
        {Level.LOW: {Colour.RED, Level.HIGH, 7}, (1, 2): date(2030, 1, 2)},
        Line("fig", (Level.HIGH, Counter("aab"))),
        defaultdict(Line, a=Line()),
        [Order(count=2), Decimal("1.10"), bytearray(b"a"), frozenset({(1, 2)})],
    ],
    ids=describe,
)
def test_a_field_that_is_only_set_in_init_keeps_its_types(value: Any) -> None:
    first = Release(None, set_in_init(list))
    loaded = Release(first.save(thing=value), set_in_init(list)).actor.thing
    assert (describe(loaded), first.schema.take_warnings()) == (describe(value), [])


def test_a_default_dict_keeps_the_lambda_of_init() -> None:
    attributes = set_in_init(lambda: defaultdict(lambda: defaultdict(int)))
    first = Release(None, attributes)
    first.actor.thing["ada"]["pear"] += 1
    loaded = Release(first.save(), attributes).actor.thing
    loaded["ada"]["fig"] += 1
    loaded["bob"]["fig"] += 1
    assert (loaded, first.schema.take_warnings()) == ({"ada": {"pear": 1, "fig": 1}, "bob": {"fig": 1}}, [])


def test_many_tuples_need_little_room() -> None:
    stored = Release(thing=list).save(thing=[(number, number) for number in range(1_000)])
    assert len(stored) - len(unpack_snapshot(stored).fields) < 80


def test_a_changed_annotation_decides_the_types() -> None:
    assert Release(Release(thing=Any).save(thing=(1, 2)), thing=list[int]).actor.thing == [1, 2]


def test_older_code_keeps_the_types_in_a_field_that_it_lacks() -> None:
    stored = Release(thing=Any, count=int).save(thing=(Level.HIGH,))
    stored = Release(stored, count=int).save(count=1)
    assert repr(Release(stored, thing=Any, count=int).actor.thing) == repr((Level.HIGH,))


class Tally:
    def __init__(self, counts: list[int]) -> None:
        self.counts = counts


register_type(Tally, pack=lambda tally: tally.counts, unpack=Tally)


@pytest.mark.parametrize(
    ("hint", "make", "change"),
    [
        (list[Line], lambda: [Line() for _ in range(20)], lambda lines: setattr(lines[11], "extra", False)),
        (list[Order], lambda: [Order() for _ in range(20)], lambda orders: setattr(orders[11], "count", 0)),
        (list[Any], lambda: [(1, [2]) for _ in range(20)], lambda pairs: pairs[11][1].append(3)),
        (list[Any], lambda: [(1, 2)] * 20, lambda pairs: pairs.__setitem__(11, Point(1, 2))),
        (dict[int, Line], lambda: {n: Line() for n in range(20)}, lambda lines: lines.__setitem__(20, lines.pop(19))),
        (defaultdict[str, int], lambda: defaultdict(int), lambda counts: setattr(counts, "default_factory", float)),
        (np.ndarray, lambda: np.zeros(4), lambda array: array.__setitem__(2, 1)),
        (Tally, lambda: Tally([]), lambda tally: tally.counts.append(1)),
    ],
)
def test_a_change_deep_inside_is_noticed_and_no_change_packs_nothing(hint, make, change, monkeypatch) -> None:
    release = Release(None, {"thing": make()}, thing=hint)
    last = release.schema.pack(release.actor, {})
    with monkeypatch.context() as patch:
        patch.setattr(FieldPacker, "pack", None)
        assert release.schema.pack(release.actor, {}, last) is last
    change(release.actor.thing)
    assert release.schema.pack(release.actor, {}, last) is not last


def with_note(line: Line) -> Line:
    line.note = "fragile"
    return line


@pytest.mark.parametrize(
    ("value", "hint", "words"),
    [
        ({"a": defaultdict(lambda: 5)}, Any, "default_factory"),
        ([[]] * 3, list[list[int]], "the same list twice"),
        ([with_note(Line())], list[Line], "thing[0] has an attribute note"),
        (Order.model_construct(count="3"), Order, "thing.count is of type str"),
        (np.float64(1), float, "float64"),
    ],
)
def test_a_loss_is_reported_once_with_the_name_of_the_field(value: Any, hint: Any, words: str) -> None:
    [warning] = warnings_for(value, hint)
    assert warning.startswith("Cart.thing")
    assert words in warning


def test_an_object_in_two_fields_is_reported_with_both_names() -> None:
    release = Release(lines=list[Line], current=Line | None)
    release.save(lines=[line := Line()], current=line)
    [warning] = release.schema.take_warnings()
    assert ("Cart.current" in warning, "Cart.lines" in warning) == (True, True)


@pytest.mark.parametrize("kind", [list, dict, set, bytearray])
def test_an_object_that_gets_into_two_fields_after_the_first_save_is_reported(kind: type) -> None:
    release = Release(None, {"mine": kind(), "yours": kind()}, mine=kind, yours=kind)
    release.save()
    assert release.schema.take_warnings() == []
    release.save(yours=release.actor.mine)
    [warning] = release.schema.take_warnings()
    assert f"Cart.yours holds the same {kind.__name__} as Cart.mine" in warning


def test_a_mutable_model_in_two_places_is_reported_even_if_it_has_a_hash() -> None:
    class User(BaseModel):
        number: int = 0

        def __hash__(self) -> int:
            return self.number

    [warning] = warnings_for([User()] * 2, list[User])
    assert "the same User twice" in warning


def test_what_is_rebuilt_or_cannot_change_is_not_reported() -> None:
    @dataclass(frozen=True)
    class Price:
        cents: int

    @dataclass
    class Account:
        name: str
        tags: list[str] = field(default_factory=list)

        def __post_init__(self) -> None:
            self.upper, self.lock = self.name.upper(), Lock()

    account = Account("ada")
    account._cache = 7
    assert warnings_for([Price(1)] * 2, list[Price]) == warnings_for(account, Account) == []


def test_a_registered_type_that_cannot_be_unpacked_is_reported() -> None:
    class Broken:
        pass

    register_type(Broken, pack=lambda _: 1, unpack=Broken)
    [warning] = warnings_for(Broken(), Broken | None)
    assert "thing" in warning


def test_a_value_of_an_unknown_class_is_still_refused() -> None:
    with pytest.raises(UnsupportedPayload, match="thing"):
        Release(None, set_in_init(list)).save(thing=[Lock()])


def test_a_class_of_a_module_that_is_imported_late_is_reported_and_never_imported(tmp_path, monkeypatch) -> None:
    first = Release(None, set_in_init(list))
    (tmp_path / "late_levels.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "late_levels", module := ModuleType("late_levels"))
        module.Level = IntEnum("Level", ["LOW"], module="late_levels")
        stored = first.save(thing=[module.Level.LOW])
    assert ["Cart.thing holds a late_levels.Level" in text for text in first.schema.take_warnings()] == [True]
    module.Level.__qualname__ = "Gone"
    second = Release(stored, set_in_init(list))
    assert repr(second.actor.thing) == "[1]", "the Level of this module is another class"
    assert ["Cart.thing" in text for text in second.schema.take_warnings()] == [True]
