"""Typed dicts and new types that change, and classes that move to another module."""

import sys
from dataclasses import make_dataclass
from decimal import Decimal
from enum import Enum, IntEnum
from types import ModuleType
from typing import Any, Generic, NamedTuple, NewType, NotRequired, Required, TypedDict, TypeVar

import msgpack
import pytest
import typing_extensions
from pydantic import create_model, field_validator

from clusterkit import message
from clusterkit.core.values import message_types
from clusterkit.core.values.hints import required_keys
from tests.unit.keyed.releases import Release, record

NEVER = {"migrate": lambda *_: 1 / 0}


def line(maker: Any = TypedDict, /, **keys: Any) -> Any:
    return maker("Line", keys)


def without_definitions(stored: bytes) -> bytes:
    """Return a snapshot as a release before the checksums of definitions has saved it."""
    snapshot = msgpack.unpackb(stored)
    snapshot[3] = {name: value for name, value in snapshot[3].items() if not name.startswith(("_defined", "_module"))}
    return msgpack.packb(snapshot)


@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize("maker", [TypedDict, typing_extensions.TypedDict])
@pytest.mark.parametrize(
    ("keys", "expected"),
    [({"price": Decimal}, {"price": Decimal(2)}), ({"price": float, "count": int}, {"price": 2.0, "count": 1})],
)
def test_migrate_runs_once_for_a_changed_typed_dict(maker: Any, keys: Any, expected: Any, is_earlier: bool) -> None:
    stored = Release(lines=dict[str, line(maker, price=float) | None]).save(lines={"a": {"price": 2.0}})
    hint = dict[str, line(maker, **keys) | None]
    migrate = {"migrate": lambda *_: {"lines": {"a": expected}}}
    new = Release(without_definitions(stored) if is_earlier else stored, migrate, lines=hint)
    assert repr(Release(new.save(), NEVER, lines=hint).actor.lines) == repr({"a": expected})


def test_migrate_runs_for_a_renamed_optional_key_inside_a_dataclass() -> None:
    def migrate(_: object, old: dict[str, Any]) -> dict[str, Any]:
        old["order"]["line"]["sku"] = old["order"]["line"].pop("name")
        return old

    order = make_dataclass("Order", [("line", line(name=NotRequired[str]), None)])
    stored = Release(order=order).save(order=order({"name": "fig"}))
    order = make_dataclass("Order", [("line", line(sku=NotRequired[str]), None)])
    assert Release(stored, {"migrate": migrate}, order=order).actor.order == order({"sku": "fig"})
    without = Release(stored, order=order)
    assert (without.actor.order, without.schema.take_warnings()) == (order({"name": "fig"}), [])


def test_migrate_runs_for_a_changed_new_type() -> None:
    stored = Release(users=list[NewType("UserId", int)]).save(users=[7])
    migrate = {"migrate": lambda _, old: {"users": [f"user-{number}" for number in old["users"]]}}
    assert Release(stored, migrate, users=list[NewType("UserId", str)]).actor.users == ["user-7"]


def test_a_value_that_still_fits_or_an_unchanged_definition_needs_no_migration() -> None:
    stored = Release(lines=list[line(price=float)]).save(lines=[{"price": 2.0}])
    assert Release(stored, NEVER, lines=list[line(price=float | None, note=NotRequired[str])]).actor.lines
    sloppy = Release(lines=list[line(price=float)]).save(lines=[{"price": "free"}])
    release = Release(sloppy, NEVER, lines=list[line(price=float)])
    assert (release.actor.lines, release.schema.take_warnings()) == ([{"price": "free"}], [])
    release = Release(without_definitions(sloppy), NEVER, lines=list[line(price=float)])
    [warning] = release.schema.take_warnings()
    assert (release.actor.lines, "failed with ZeroDivisionError" in warning) == ([{"price": "free"}], True)


def test_a_field_that_is_none_fits_a_changed_typed_dict() -> None:
    stored = Release(None, {"last": None}, last=line(price=float)).save()
    assert Release(stored, {"last": None, **NEVER}, last=line(price=Decimal)).actor.last is None


def test_without_migrate_there_is_a_warning_and_a_later_migrate_still_runs() -> None:
    stored = Release(lines=list[line(price=float)], visits=int).save(lines=[{"price": 2.0}])
    hints = {"lines": list[line(price=float, count=int)], "visits": int}
    careless = Release(stored, **hints)
    [warning] = careless.schema.take_warnings()
    assert all(word in warning for word in ("Cart.lines[0]", "'count'", "migrate"))
    migrate = {"migrate": lambda _, old: old | {"lines": [each | {"count": 1} for each in old["lines"]]}}
    assert Release(careless.save(visits=1), migrate, **hints).actor.lines == [{"price": 2.0, "count": 1}]
    with pytest.raises(ZeroDivisionError):
        Release(stored, NEVER, **hints)


class Sparse(TypedDict, total=False):
    sku: "Required[str]"
    note: str


class Dense(TypedDict):
    sku: str
    note: "NotRequired[str]"


@pytest.mark.parametrize("kind", [Sparse, Dense])
def test_a_key_is_required_or_optional_in_a_quoted_annotation_too(kind: Any) -> None:
    assert required_keys(kind) == {"sku"}


def test_a_set_and_a_default_of_none_fit_a_changed_typed_dict() -> None:
    def hint(**more: Any) -> Any:
        return make_dataclass("Order", [("line", line(tags=set[str], **more), None), ("count", int, None)])

    old, new = hint(), hint(note=NotRequired[str])
    stored = Release(order=old).save(order=old({"tags": {"ripe"}}))
    assert Release(stored, NEVER, order=new).actor.order == new({"tags": {"ripe"}})


def test_a_value_that_migrate_leaves_unfit_is_reported() -> None:
    stored = Release(lines=list[line(price=float)]).save(lines=[{"price": 2.0}])
    release = Release(stored, {"migrate": lambda _, old: old}, lines=list[line(price=float, count=int)])
    [warning] = release.schema.take_warnings()
    assert (release.actor.lines, "'count'" in warning) == ([{"price": 2.0}], True)


T = TypeVar("T")


def generic(kind: Any) -> Any:
    class Box(TypedDict, Generic[T]):
        user: kind

    return Box[int]


def in_object(holder: Any) -> tuple[Any, Any]:
    return holder, holder(user="7")


PLACES = {
    "alias": lambda kind: (typing_extensions.TypeAliasType("User", kind), "7"),
    "generic typed dict": lambda kind: (generic(kind), {"user": "7"}),
    "model": lambda kind: in_object(record("model", user=(NewType("UserId", kind), ...))),
    "named tuple": lambda kind: in_object(NamedTuple("Visit", [("user", NewType("UserId", kind))])),
}


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
def test_migrate_runs_for_a_changed_definition_wherever_it_is(place: Any) -> None:
    (old, value), (new, _) = place(str), place(int)
    stored = Release(users=list[old]).save(users=[value])
    assert Release(stored, {"migrate": lambda *_: {"users": []}}, users=list[new]).actor.users == []


@pytest.mark.parametrize(
    ("old", "new", "value", "words"),
    [
        (NotRequired[int], int, {}, ": the saved Line lacks the key 'size'"),
        (list[int | None], list[int], {"size": [1, None]}, "['size'][1]: "),
        (set[int], frozenset[int], {"size": {1}}, "['size']: "),
    ],
)
def test_the_warning_names_the_part_that_no_longer_fits(old: Any, new: Any, value: Any, words: str) -> None:
    def order(size: Any) -> Any:
        return record("dataclass", "Order", line=(line(size=size) | None, None))

    kind = order(old)
    [warning] = Release(Release(order=kind).save(order=kind(line=value)), order=order(new)).schema.take_warnings()
    assert f"Cart.order.line{words}" in warning


def test_a_message_in_a_changed_typed_dict_fits_only_its_own_class() -> None:
    paid, sent = record("message", "Paid"), record("message", "Sent")
    stored = Release(last=line(event=paid) | None).save(last={"event": paid()})
    assert Release(stored, NEVER, last=line(event=paid, note=NotRequired[str]) | None).actor.last == {"event": paid()}
    for other in (sent, int):
        assert Release(stored, {"migrate": lambda *_: {"last": None}}, last=line(event=other) | None).actor.last is None


# -- moves


def classes_in(module: str, kind: str = "dataclass", **more: Any) -> ModuleType:
    """Return the classes of a shop as if this module defined them."""
    shop = ModuleType(module)
    shop.Size, shop.Level = Enum("Size", ["S", "L"], module=module), IntEnum("Level", ["LOW"], module=module)
    fields = {"sku": (str, ""), "size": (shop.Size, shop.Size.S), "level": (shop.Level | None, None), **more}
    if kind == "model":
        hashed = field_validator("sku")(lambda text: f"#{text}")
        shop.Line = create_model("Line", __module__=module, __validators__={"hashed": hashed}, **fields)
        return shop
    shop.Line = make_dataclass("Line", [(name, *field) for name, field in fields.items()])
    shop.Line.__module__ = module
    if kind == "message":
        message(shop.Line)
    return shop


@pytest.fixture(autouse=True)
def _own_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_types, "_types", {})


@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize("kind", ["dataclass", "model", "message"])
def test_a_moved_class_is_no_change(kind: str, is_earlier: bool) -> None:
    def values(shop: Any) -> dict[str, Any]:
        return {"lines": {shop.Size.L: shop.Line(sku="fig", level=shop.Level.LOW), shop.Size.S: None}}

    old = classes_in("app", kind)
    stored = Release(lines=dict[old.Size, old.Line]).save(**values(old))  # None contradicts this annotation
    message_types._types.clear()
    new = classes_in("shop.models", kind)
    release = Release(without_definitions(stored) if is_earlier else stored, NEVER, lines=dict[new.Size, new.Line])
    assert repr(vars(release.actor)) == repr(values(new))
    assert release.actor.lines == values(new)["lines"]


def test_a_moved_message_needs_no_annotation() -> None:
    stored = Release(events=list).save(events=[classes_in("app", "message").Line("fig")])
    message_types._types.clear()
    new = classes_in("shop.events", "message")
    assert Release(stored, events=list).actor.events == [new.Line("fig")]
    classes_in("other.events", "message")
    with pytest.raises(ValueError, match=r"app\.Line"):
        Release(stored, events=list)


def test_a_message_of_a_module_that_is_not_imported_has_not_moved(tmp_path, monkeypatch) -> None:
    stored = Release(events=list).save(events=[classes_in("billing_events", "message").Line("fig")])
    message_types._types.clear()
    classes_in("shipping_events", "message")
    (tmp_path / "billing_events.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ValueError, match="is its module imported"):
        Release(stored, events=list)


def test_classes_of_one_name_are_told_apart_by_their_place() -> None:
    def hint(package: str) -> Any:
        return tuple[classes_in(f"{package}.billing").Line, classes_in(f"{package}.shipping").Line]

    old, new = hint("shop"), hint("store")
    stored = Release(pair=old).save(pair=tuple(kind("fig") for kind in old.__args__))
    assert tuple(map(type, Release(stored, NEVER, pair=new).actor.pair)) == new.__args__


def test_migrate_is_offered_a_class_that_has_not_only_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    first = classes_in("first")
    stored = Release(line=first.Line).save(line=first.Line("fig"))
    upper = {"migrate": lambda _, old: {"line": old["line"] | {"sku": old["line"]["sku"].upper()}}}
    wider = classes_in("second", count=(int, 1))
    assert Release(stored, line=wider.Line).actor.line == wider.Line("fig")
    assert Release(stored, upper, line=wider.Line).actor.line == wider.Line("FIG")
    monkeypatch.setitem(sys.modules, "first", first)
    assert Release(stored, upper, line=classes_in("second").Line).actor.line.sku == "FIG"
    with pytest.raises(ValueError, match="migrate"):
        Release(stored, line=wider.Line)


def test_migrate_runs_for_a_dataclass_that_has_become_an_enum_in_another_module() -> None:
    old, new = record("dataclass", "Size", letter=(str, "L")), classes_in("app").Size
    by_letter = {"migrate": lambda _, old: {"size": new[old["size"]["letter"]]}}
    assert Release(Release(size=old | None).save(size=old()), by_letter, size=new | None).actor.size is new.L
