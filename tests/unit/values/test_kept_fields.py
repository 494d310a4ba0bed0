"""A write to a typed store keeps the fields that the writer's classes lack."""

from dataclasses import replace

import pytest

from clusterkit import ValueUnreadable
from clusterkit.core.values.typed import ValueType
from clusterkit.services.store.limits import pack, unpack, with_kept
from clusterkit.services.store.table import Item
from tests.unit.keyed.releases import record

OLD = record("dataclass", count=(int, ...))
NEW = record("dataclass", count=(int, ...), note=(str | None, None))


def rewritten(value, change, shape=lambda line: list[line]):
    """Return a value after a program with the older class has changed it."""
    old, new = ValueType(shape(OLD)), ValueType(shape(NEW))
    packed = pack(value, kind=new)
    item, kept = old.read_for_writing(lambda: Item(unpack(packed, kind=old), "1"))
    return unpack(pack(change(item.value), kind=old, version=with_kept("1", "cart", kept)), kind=new)


def test_equal_copies_keep_their_unknown_fields_in_another_order():
    lines = [NEW(count=1, note="a"), NEW(count=2, note="b"), NEW(count=1, note="c")]
    after = rewritten(lines, lambda old: [replace(old[at]) for at in (1, 0, 2)])
    assert after == [lines[1], lines[0], lines[2]]


def test_the_place_decides_between_equal_copies():
    lines = {"x": NEW(count=1, note="a"), "y": NEW(count=1, note="b")}
    assert rewritten(lines, lambda old: {key: replace(old[key]) for key in "yx"}, lambda line: dict[str, line]) == lines


def test_a_changed_copy_in_the_same_place_keeps_the_unknown_fields():
    after = rewritten({"x": NEW(count=1, note="a")}, lambda _: {"x": OLD(count=2)}, lambda line: dict[str, line])
    assert after == {"x": NEW(count=2, note="a")}


def test_a_removed_object_takes_its_unknown_fields_with_it():
    lines = [NEW(count=1, note="a"), NEW(count=2, note="b")]
    assert rewritten(lines, lambda old: old[1:]) == lines[1:]


def test_an_object_that_may_have_been_replaced_is_refused_if_data_would_be_lost():
    assert rewritten([NEW(count=1)], lambda _: [OLD(count=2)]) == [NEW(count=2)]
    with pytest.raises(ValueUnreadable, match="no field 'note'"):
        rewritten([NEW(count=1, note="a")], lambda _: [OLD(count=2)])


def test_a_plain_read_passes_over_an_unknown_field_only_if_it_is_none():
    empty, filled = (pack(NEW(count=1, note=note), kind=ValueType(NEW)) for note in (None, "a"))
    assert unpack(empty, kind=ValueType(OLD)) == OLD(count=1)
    with pytest.raises(ValueUnreadable, match="note"):
        unpack(filled, kind=ValueType(OLD))
