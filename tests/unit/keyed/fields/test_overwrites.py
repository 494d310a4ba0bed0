"""Code that runs at each start, and would undo what was saved, is refused."""

from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit import ConfigError
from tests.unit.keyed.releases import Release, set_in_init


@dataclass
class Line:
    count: int


LOST = [
    *(([1], []), ([1, 2], [1]), ([1], [3]), ({"a": 1}, {}), ({"a": None}, {}), ({"a": 5}, {"a": 0}), ({1, 2}, {2})),
    *((5, 0), (5, 7), (5, 4), (0, 3), (False, True), ("a", None), ([1], {"a": 1}), (Line(5), Line(0))),
    *((Decimal(5), Decimal(0)), ([1, 1], [1]), ({1: 0, "1": 0}, {}), ("a", "b")),
]
KEPT = [
    *((5, 5), (5, 6), (None, "a"), ([1], [1, 2]), ([1], [0, 1]), ({8}, {0, 8}), ({"a": 1}, {"a": 1, "b": 2})),
    *(([[1]], [[1, 2]]), (Line(1), Line(2)), ([float("nan")], [float("nan"), 1]), ({1: 0, "1": 0},) * 2),
    *(([2, 1], [1, 2]), ("", "a")),
]


def run_init(old: Any, new: Any, *, is_saved: bool = True, is_default: bool = False) -> Any:
    release = Release(None, set_in_init(lambda: None), other=int)
    blank, before, after = (
        release.schema.pack(SimpleNamespace(thing=value, other=0), {}) for value in (None, old, new)
    )
    return release.schema.check_init(before, after, ["thing"] * is_saved, before if is_default else blank)


@pytest.mark.parametrize(("old", "new"), LOST)
def test_init_is_refused_if_it_loses_a_part_of_a_saved_or_migrated_value(old: Any, new: Any) -> None:
    run_init(old, new, is_saved=False, is_default=True)  # the field is new
    for options in ({"is_default": True}, {"is_saved": False}):
        with pytest.raises(ConfigError, match=r"saved value of Cart\.thing.*handle_continue"):
            run_init(old, new, **options)


@pytest.mark.parametrize(("old", "new"), KEPT)
def test_init_may_add_to_a_saved_value(old: Any, new: Any) -> None:
    assert run_init(old, new) is None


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
