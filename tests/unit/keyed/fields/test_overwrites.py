"""Code that runs at each start, and would undo what was saved, gets a warning."""

from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Any

import pytest

from tests.unit.keyed.releases import Release, set_in_init


@dataclass
class Line:
    count: int


LOST = [
    *(([1], []), ([1, 2], [1]), ([1], [3]), ({"a": 1}, {}), ({"a": None}, {}), ({"a": 5}, {"a": 0}), ({1, 2}, {2})),
    *((5, 0), (5, 7), (5, 4), (0, 3), (False, True), ("a", None), ([1], {"a": 1}), (Line(5), Line(0))),
    (Decimal(5), Decimal(0)),
]
KEPT = [
    *((5, 5), (5, 6), (None, "a"), ([1], [1, 2]), ([1], [0, 1]), ({8}, {0, 8}), ({"a": 1}, {"a": 1, "b": 2})),
    *(([[1]], [[1, 2]]), (Line(1), Line(2)), ([float("nan")], [float("nan"), 1]), ({1: 0, "1": 0}, {})),
    ([2, 1], [1, 2]),
]


@pytest.mark.parametrize(("old", "new", "count"), [*((*pair, 1) for pair in LOST), *((*pair, 0) for pair in KEPT)])
def test_init_is_reported_if_it_loses_a_part_of_a_saved_value(old: Any, new: Any, count: int) -> None:
    release = Release(None, set_in_init(lambda: old), other=int)
    before = release.schema.pack(release.actor, {})
    release.actor.thing = new
    after = release.schema.pack(release.actor, {})
    release.schema.check_init(before, after, ["other"])  # the field is new
    assert release.schema.take_warnings() == []
    release.schema.check_init(before, after, ["thing", "other"])
    assert ["saved value of Cart.thing" in text for text in release.schema.take_warnings()] == [True] * count


def resetting(value: Any, *more: Any) -> Any:
    fields = [("owner", str | None, field(init=False)), ("size", int, 0), *more]
    return make_dataclass("Seat", fields, namespace={"__post_init__": lambda self: setattr(self, "owner", value)})


@pytest.mark.parametrize("initial", [None, ""])
def test_a_post_init_never_resets_a_saved_value(initial: Any) -> None:
    release = Release(seat=(seat := resetting(initial)))
    release.actor.seat.owner = "ada"
    same = Release(stored := release.save(), seat=seat)
    assert (same.actor.seat.owner, release.schema.take_warnings(), same.schema.take_warnings()) == ("ada", [], [])
    assert Release(stored, seat=resetting(initial, ("row", int, 0))).actor.seat.owner == "ada"


def test_an_alias_of_a_field_from_the_constructor_is_reported() -> None:
    def construct(self: Any) -> None:
        self.items = self._alias = []
        self.name = self._name = "immutable"
        self._other = []

    [warning] = Release(None, {"__init__": construct}).schema.take_warnings()
    assert "Cart._alias will keep the object that __init__ made when items is loaded" in warning
