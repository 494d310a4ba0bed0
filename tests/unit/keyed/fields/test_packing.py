"""Equal values are not written again, even if they are other objects, and the shortcuts miss no change."""

from dataclasses import dataclass
from decimal import Decimal
from enum import IntEnum
from typing import Any, NamedTuple

import pytest

from clusterkit.errors import UnsupportedPayload
from clusterkit.services.keyed.fields.saved_values import forms_of, shapes_of
from clusterkit.services.keyed.model.snapshot import unpack_snapshot
from tests.unit.keyed.releases import Release, record


def test_an_equal_value_gives_the_last_result() -> None:
    release = Release(None, {"price": Decimal(1)}, price=Decimal)
    last = release.schema.pack(release.actor, {})
    release.actor.price = Decimal(1)
    assert release.schema.pack(release.actor, {}, last) is last


def test_a_loaded_state_keeps_its_forms() -> None:
    release = Release(thing=Any)
    snapshot = unpack_snapshot(release.save(thing=(1, 2)))
    loaded = release.schema.load(release.schema.new(), snapshot.fields, snapshot.types)
    assert forms_of(loaded.fields) == {"thing": ["tuple", []]}


class Level(IntEnum):
    HIGH = 2


@pytest.mark.parametrize(
    ("hint", "old", "new"), [(Any, (1, 2), [1, 2]), (Level, Level.HIGH, 2), (list[Level], [Level.HIGH], [2])]
)
def test_a_change_of_only_the_type_is_saved_after_a_load(hint: Any, old: Any, new: Any) -> None:
    release = Release(None, {"thing": None}, thing=hint)
    stored = unpack_snapshot(release.save(thing=old)).fields
    expected = forms_of(unpack_snapshot(release.save(thing=new)).fields)
    assert forms_of(release.schema.pack(release.actor, {}, stored)) == expected != forms_of(stored)


def test_the_shape_of_a_named_tuple_is_saved_while_the_values_are_plain() -> None:
    release = Release(thing=NamedTuple("Point", [("x", int)]) | None)
    assert "thing" in shapes_of(release.schema.pack(release.actor, {}))[""]


def test_a_value_without_a_fingerprint_is_refused_with_its_path() -> None:
    release = Release(None, {"thing": (1,)}, thing=Any)
    last = release.schema.pack(release.actor, {})
    release.actor.thing = endless = [(1,)]
    endless.append(endless)
    with pytest.raises(UnsupportedPayload, match="thing"):
        release.schema.pack(release.actor, {}, last)


@dataclass
class Folder:
    """It refers to itself, so a state that holds one has no fingerprint."""

    def __post_init__(self) -> None:
        self._root = self


def test_a_change_of_only_the_type_is_saved_in_a_state_without_a_fingerprint() -> None:
    release = Release(None, {"thing": (1, 2)}, thing=Any, folder=Folder)
    last = release.schema.pack(release.actor, {})
    assert release.schema.pack(release.actor, {}, last) is last
    release.actor.thing = [1, 2]
    assert (forms_of(last), forms_of(release.schema.pack(release.actor, {}, last))) == ({"thing": ["tuple", []]}, {})


def test_swapping_equal_objects_with_different_unknown_fields_is_a_change() -> None:
    later, earlier = record("dataclass", size=(int, 0), note=(str, "")), record("dataclass", size=(int, 0))
    old = Release(Release(lines=list[later]).save(lines=[later(note="a"), later(note="b")]), lines=list[earlier])
    last = old.schema.pack(old.actor, old.unknown)
    old.actor.lines.reverse()
    assert old.schema.pack(old.actor, old.unknown, last) != last


def test_a_plain_list_that_is_replaced_by_an_equal_one_of_an_own_class_is_reported() -> None:
    release = Release(None, {"thing": [1]}, thing=list[int])
    last = release.schema.pack(release.actor, {})
    release.actor.thing = type("Stack", (list,), {})([1])
    assert release.schema.pack(release.actor, {}, last) == last
    assert ["Cart.thing is of type Stack" in text for text in release.schema.take_warnings()] == [True]


def test_a_new_value_at_the_address_of_the_former_one_is_a_change() -> None:
    release = Release(None, {"price": Decimal(0)}, price=Decimal)
    last = release.schema.pack(release.actor, {})
    for number in range(1, 100):
        release.actor.price = None  # which frees the former value
        release.actor.price = Decimal(number)
        former, last = last, release.schema.pack(release.actor, {}, last)
        assert last != former
