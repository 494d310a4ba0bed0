"""A named tuple whose fields were reordered between two runs is loaded by name, or refused."""

from base64 import b64decode
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict

import pytest

from clusterkit.core.values.codecs.base import Codec
from clusterkit.core.values.codecs.containers import ListCodec, UnionCodec
from clusterkit.core.values.tuple_order import TupleOrder
from clusterkit.services.keyed.model.snapshot import unpack_snapshot
from tests.unit.keyed.releases import Release, record

NONE = {"thing": None}


def point(*names: str, module: str = "shop", defaults: int = 0, name: str = "Point", **hints: Any) -> Any:
    kind: Any = NamedTuple(name, [(field, hints.get(field, int)) for field in names])
    kind.__module__, kind._field_defaults = module, dict.fromkeys(names[len(names) - defaults :], 0)
    return kind


def saved(value: Any, hint: Any) -> bytes:
    return Release(None, NONE, thing=hint).save(thing=value)


PLACES = {
    "field": lambda kind, value: (kind, value),
    "optional": lambda kind, value: (kind | None, value),
    "other types beside it": lambda kind, value: (list[kind | dict[str, int]], [value, {"a": 1, "b": 2}]),
    "list": lambda kind, value: (list[kind], [value, value]),
    "set": lambda kind, value: (set[kind], {value}),
    "key and value": lambda kind, value: (dict[kind, kind], {value: value}),
    "typed dict": lambda kind, value: (TypedDict("Route", {"to": kind}), {"to": value}),
    "union": lambda kind, value: (list[tuple[str, str] | kind | list[int]], [("a", "b"), value, [3, 4]]),
    "plain tuples beside it": lambda kind, value: (list[kind], [value, (3, 4), [5, 6, 7]]),
}


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("module", ["shop", "moved"])
def test_reordered_fields_keep_their_values(place: Any, module: str) -> None:
    old, new = point("x", "y"), point("y", "x", module=module)
    (old_hint, value), (hint, expected) = place(old, old(x=1, y=2)), place(new, new(x=1, y=2))
    stored = saved(value, old_hint)
    for _ in range(2):
        release = Release(stored, NONE, thing=hint)
        assert (repr(release.actor.thing), release.schema.take_warnings()) == (repr(expected), [])
        stored = release.save()
    assert repr(Release(stored, NONE, thing=old_hint).actor.thing) == repr(value)  # a rollback


@pytest.mark.parametrize("kind", ["dataclass", "frozen", "model"])
@pytest.mark.parametrize("module", ["shop", "moved"])
def test_the_tuple_may_be_in_an_object_that_has_moved(kind: str, module: str) -> None:
    old, new = point("x", "y"), point("y", "x")
    line, later = record(kind, at=(old, ...)), record(kind, at=(new, ...))
    later.__module__ = module
    stored = saved((old(5, 6), line(at=old(1, 2))), tuple[old, line])
    first, second = Release(stored, NONE, thing=tuple[new, later]).actor.thing
    assert (first._asdict(), second.at._asdict()) == ({"x": 5, "y": 6}, {"x": 1, "y": 2})


class Spot(NamedTuple):
    y: Any
    x: Any


@pytest.mark.parametrize("is_annotated", [True, False])
def test_the_parts_keep_their_types(is_annotated: bool) -> None:
    old = point("x", "y", module=__name__, name="Spot", x=Any, y=Any)
    stored = saved(old((1,), [2]), old if is_annotated else Any)
    assert repr(Release(stored, NONE, thing=Spot if is_annotated else Any).actor.thing) == "Spot(y=[2], x=(1,))"


def test_fields_of_different_types_and_nested_tuples_are_reordered() -> None:
    inner, later_inner = point("x", "y"), point("y", "x")
    old = point("at", "cost", name="Stop", at=inner, cost=Decimal)
    new = point("cost", "at", "wait", name="Stop", defaults=1, at=later_inner, cost=Decimal)
    assert Release(saved(old(inner(1, 2), Decimal(3)), old), NONE, thing=new).actor.thing == (3, (2, 1), 0)


def test_two_classes_of_one_name_have_their_own_order() -> None:
    one, two, new = point("x", "y", module="a"), point("y", "x", module="b"), point("x", "y", module="b")
    stored = saved((one(1, 2), two(x=3, y=4)), tuple[one, two])
    assert Release(stored, NONE, thing=tuple[one, new]).actor.thing == ((1, 2), (3, 4))


@pytest.mark.parametrize("is_first", [False, True])
def test_a_union_is_searched_in_the_member_that_holds_the_tuples(is_first: bool) -> None:
    old, new = point("x", "y", y=str), point("y", "x", y=str)
    stored = saved([old(1, "a")], list[int] | list[old])
    hint = list[new] | list[int] if is_first else list[int] | list[new]
    assert Release(stored, NONE, thing=hint).actor.thing == [("a", 1)]


def test_a_part_is_searched_once_for_each_codec() -> None:
    class Counting(Codec):
        searches = 0

        def choices(self, value: Any) -> list[Codec]:
            self.searches += 1
            return [self]

        def matches(self, value: Any) -> bool:
            return False

    leaf = Counting()
    TupleOrder({"shop.Point": ["x"]}).reorder([[]], UnionCodec([ListCodec(leaf), ListCodec(leaf)]))
    assert leaf.searches == 1


def test_the_tuple_may_be_in_a_message() -> None:
    old, new = point("x", "y"), point("y", "x")
    line = record("message", at=(old, ...))
    stored = saved(line(at=old(1, 2)), line)
    assert Release(stored, NONE, thing=record("message", at=(new, ...))).actor.thing.at._asdict() == {"x": 1, "y": 2}


def test_a_renamed_field_keeps_its_position() -> None:
    old = point("x", "y")
    assert Release(saved(old(1, 2), old), NONE, thing=point("left", "y")).actor.thing == (1, 2)


@pytest.mark.parametrize("attributes", [NONE, {**NONE, "migrate": lambda _, old: old}])
def test_a_field_that_is_inserted_needs_a_migration(attributes: dict[str, Any]) -> None:
    old, new = point("x", "y"), point("x", "z", "y", defaults=2)
    stored = saved(old(1, 2), old)
    with pytest.raises(ValueError, match=r"thing: Point was saved with the fields \(x, y\), and now has \(x, z, y\)"):
        Release(stored, attributes, thing=new)
    migration = {**NONE, "migrate": lambda _, old: {"thing": new(old["thing"][0], 9, old["thing"][1])}}
    assert Release(stored, migration, thing=new).actor.thing == (1, 9, 2)


def test_without_an_annotation_such_a_tuple_is_loaded_as_a_list_with_a_warning() -> None:
    release = Release(saved(point("x", "z", module=__name__, name="Spot")(1, 2), Any), NONE, thing=Any)
    assert release.actor.thing == [1, 2]
    assert "Cart.thing was loaded with plain values" in release.schema.take_warnings()[0]


def test_a_class_that_lacks_the_field_keeps_its_order() -> None:
    old = point("x", "y")
    stored = Release(saved(old(1, 2), old), count=int).save(count=1)
    assert Release(stored, NONE, thing=point("y", "x")).actor.thing.x == 1


def test_a_reordered_state_does_not_count_as_saved() -> None:
    old, release = point("x", "y"), Release(None, NONE, thing=point("y", "x"))
    snapshot = unpack_snapshot(saved(old(1, 2), old))
    assert release.schema.load(release.actor, snapshot.fields, snapshot.types).fields is snapshot.fields


@pytest.mark.stored
def test_a_stored_sample_is_loaded_by_name() -> None:
    stored = b64decode(
        "lQEBxBGBpXRoaW5nkpIBAtb/cNvKcIOldGhpbmfOCKjVgKZfem9uZXORlKDLQKwgAAAAAAAAkQCmX2Zvcm1zgqV0aGluZ5KgkpMAAZLZJnRl"
        "c3RzLnVuaXQua2V5ZWQudGVzdF90dXBsZV9vcmRlci5TcG90kJMBApKodGltZXpvbmWjQ0VUrF9vcmRlcjp0aGluZ4HZJnRlc3RzLnVuaXQu"
        "a2V5ZWQudGVzdF90dXBsZV9vcmRlci5TcG90kqF4oXmA"
    )
    spot, moment = Release(stored, NONE, thing=Any).actor.thing
    assert (spot, moment.tzname()) == (Spot(x=1, y=2), "CET")
