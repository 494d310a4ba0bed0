"""`Schema.load` returns what the next save needs: nothing unknown is dropped, and a completed state is written."""

from typing import Any

from clusterkit.services.keyed.fields.saved_values import is_same, parse
from clusterkit.services.keyed.model.snapshot import unpack_snapshot
from tests.unit.keyed.releases import Release, record


def saved_again(stored: bytes, **annotations: Any) -> tuple[bool, Any]:
    """Return whether the first save after a load has nothing to write, and the fields after a change."""
    schema, snapshot = Release(**annotations, count=int).schema, unpack_snapshot(stored)
    loaded = schema.load(actor := schema.new(), snapshot.fields, snapshot.types)
    packed = schema.pack(actor, loaded.unknown, loaded.fields)
    actor.count += 1
    return is_same(packed, loaded.fields), parse(schema.pack(actor, loaded.unknown, packed))


def test_an_unknown_field_is_kept() -> None:
    assert saved_again(Release(count=int, b=int).save(b=2)) == (True, {"count": 1, "b": 2})


def test_an_unknown_field_of_an_object_is_kept() -> None:
    later, earlier = record("dataclass", size=(int, 0), note=(str, "")), record("dataclass", size=(int, 0))
    assert saved_again(Release(line=later).save(line=later(note="a")), line=earlier)[1]["line"].value["note"] == "a"


def test_the_default_of_a_new_field_is_written() -> None:
    assert saved_again(Release(count=int).save(), b=int) == (False, {"count": 1, "b": 0})


def test_the_default_of_a_new_field_of_an_object_is_written() -> None:
    later, earlier = record("dataclass", size=(int, 0), note=(str, "")), record("dataclass", size=(int, 0))
    assert not saved_again(Release(line=earlier, count=int).save(), line=later)[0]


def test_a_set_that_is_loaded_in_another_order_is_not_written_again() -> None:
    seats = set(range(100))
    for seat in seats - {1, 8}:
        seats.remove(seat)
    assert list(seats) != list(set(list(seats)))  # noqa: C414 - the order depends on the size that a set has had
    stored = Release(seats=set[int], count=int).save(seats=seats)
    assert saved_again(stored, seats=set[int])[0]
