"""A change that kept the fingerprint would never be saved, so each kind of change in place is tried, alone and in bulk."""

from collections import OrderedDict
from dataclasses import dataclass, make_dataclass
from io import StringIO
from typing import Any

import pytest
from pydantic import BaseModel

from clusterkit import register_type
from clusterkit.services.keyed.fields.fingerprints import Fingerprinter


class Closed(BaseModel):
    size: int = 0


class Open(Closed, extra="allow"):
    pass


class Private(Closed):
    _size: int = 0
    _seen: Any = None


@dataclass
class Plain:
    size: int = 0


@dataclass(slots=True)
class Slotted:
    size: int = 0
    other: int = 0


@dataclass
class Derived(Slotted):
    """It has a ``__dict__``, but its fields are in slots."""


@dataclass
class Listed(list[int]):
    size: int = 0


@dataclass
class Extended(Slotted):
    """It gets an attribute that is not one of its fields."""


@dataclass
class Draft:
    """Only its registered function can see what it holds."""

    text: StringIO


register_type(Draft, pack=lambda draft: draft.text.getvalue(), unpack=lambda text: Draft(StringIO(text)))


def grow(value: Any) -> None:
    value.size += 1


CHANGES = {
    "model": (Closed, grow),
    "extra": (lambda: Open(more=1), lambda value: setattr(value, "more", 2)),
    "private number": (Private, lambda value: setattr(value, "_size", 1)),
    "private list": (lambda: [model := Private(), setattr(model, "_seen", [])][0], lambda value: value._seen.append(1)),
    "private object": (Private, lambda value: setattr(value, "_seen", object())),
    "registered": (lambda: Draft(StringIO()), lambda value: value.text.write("a")),
    "dataclass": (Plain, grow),
    "slots": (Slotted, grow),
    "one slot": (make_dataclass("One", [("size", int, 0)], slots=True), grow),
    "inherited slots": (Derived, grow),
    "attribute beside slots": (Extended, lambda value: setattr(value, "more", 1)),
    "list subclass": (Listed, lambda value: value.append(1)),
    "mapping": (lambda: OrderedDict(a=1), lambda value: value.update(a=2)),
}


@pytest.mark.parametrize("count", [1, 20])
@pytest.mark.parametrize(("make", "change"), CHANGES.values(), ids=CHANGES)
def test_a_change_in_place_changes_the_fingerprint(make: Any, change: Any, count: int) -> None:
    take, state = Fingerprinter().take, {"things": [make() for _ in range(count)]}
    before = take(state)
    assert before[0] == take(state)[0]
    change(state["things"][-1])
    assert before[0] != take(state)[0]


def test_the_keys_and_the_classes_in_a_long_dict_count() -> None:
    take, things = Fingerprinter().take, {str(number): Plain() for number in range(20)}
    first = take({"things": things})
    things["renamed"] = things.pop("19")
    second = take({"things": things})
    things["renamed"] = make_dataclass("Twin", [("size", int, 0)])()
    third = take({"things": things})
    things["renamed"].size = 1
    assert len({taken[0]["things"] for taken in (first, second, third, take({"things": things}))}) == 4


def test_the_values_of_a_long_dict_with_tuples_as_keys_count() -> None:
    take, board = Fingerprinter().take, {(row, 0): "empty" for row in range(20)}
    before = take({"board": board})
    board[7, 0] = "pawn"
    assert before[0] != take({"board": board})[0]
