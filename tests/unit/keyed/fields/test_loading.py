"""Nested dataclasses and models whose classes have changed, and their validators."""

from dataclasses import dataclass, field, make_dataclass
from datetime import date
from functools import cached_property
from itertools import count
from typing import Any

import msgpack
import pytest
from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from clusterkit import UnsupportedPayload, register_type
from clusterkit.core.values.codecs.base import Tagged
from clusterkit.services.keyed.fields.saved_values import FieldPacker
from tests.unit.keyed.releases import KINDS, Release, record

each_kind = pytest.mark.parametrize("kind", KINDS)


def saved_without_types(**fields: Any) -> bytes:
    """Return a snapshot that has no checksums of types, and no other details."""
    return msgpack.packb([1, 1, bytes(FieldPacker().pack(fields)), {}, {}])


@each_kind
def test_a_new_field_gets_its_default_without_migrate(kind: str) -> None:
    stored = Release(line=record(kind, sku=(str, "fig"))).save()
    line = record(kind, sku=(str, ""), count=(int, 4))
    new = Release(stored, {"migrate": lambda *_: 1 / 0}, line=line)
    assert (new.actor.line, new.unknown.is_exact) == (line(sku="fig", count=4), False)


@each_kind
@pytest.mark.parametrize("fields", [{"count": (int, 0)}, {"count": (str, ""), "sku": (str, ...)}])
def test_another_type_or_a_required_field_needs_migrate(kind: str, fields: dict[str, Any]) -> None:
    line = record(kind, count=(str, "3"))
    stored = Release(lines=list[line]).save(lines=[line()])
    with pytest.raises(ValueError, match=r"(?s)lines\[0\].*migrate"):
        Release(stored, lines=list[record(kind, **fields)])


def test_loading_does_not_apply_a_validator_twice() -> None:
    numbers = count()

    @dataclass
    class Ticket:
        tags: list[str] = field(default_factory=list)
        pairs: list[Any] = field(default_factory=list)
        number: int = field(init=False)

        def __post_init__(self) -> None:
            self.number = next(numbers)
            self.tags.append("new")
            self.pairs = [tuple(pair) for pair in self.pairs]

    class Login(BaseModel):
        password: str = ""

        @field_validator("password")
        @classmethod
        def hashed(cls, text: str) -> str:
            return f"#{text}"

    values = {"ticket": Ticket(pairs=[(1, 2)]), "login": Login(password="open")}
    stored = Release(ticket=Ticket, login=Login).save(**values)
    assert vars(Release(stored, ticket=Ticket, login=Login).actor) == values


def test_a_model_may_hold_a_default_that_it_would_refuse() -> None:
    class Profile(BaseModel):
        name: str = Field("", min_length=1)
        tags: list[str] = Field(default_factory=list, max_length=1)

    release = Release(profile=Profile, others=list[Profile])
    [warning] = release.schema.take_warnings()
    assert "Profile" in warning
    stored = release.save(others=[Profile(tags=["a"])])
    assert Release(stored, profile=Profile, others=list[Profile]).actor.others == [Profile(tags=["a"])]
    for wrong in (Profile.model_construct(name=""), Profile(name="ada").model_copy(update={"tags": ["a", "b"]})):
        with pytest.raises(UnsupportedPayload, match="profile"):
            release.save(profile=wrong)


def test_a_saved_model_that_a_new_validator_refuses_needs_migrate() -> None:
    stored = Release(line=record("model", sku=(str, ""), gone=(int, 0))).save()
    with pytest.raises(ValueError, match="migrate"):
        Release(stored, line=record("model", sku=(str, Field("x", min_length=1))))


def test_an_invalid_default_of_the_actor_is_a_warning() -> None:
    class Owner(BaseModel):
        name: str

    default = {"owner": Owner.model_construct()}
    release = Release(None, default, owner=Owner, visits=int)
    assert ["Cart.owner" in warning for warning in release.schema.take_warnings()] == [True]
    assert Release(release.save(visits=1), default, owner=Owner, visits=int).actor.visits == 1
    assert Release(release.save(owner=Owner(name="ada")), default, owner=Owner).actor.owner.name == "ada"


def test_a_model_that_converts_a_former_field_itself_does_so_once() -> None:
    class Line(BaseModel):
        title: str = ""

        @model_validator(mode="before")
        @classmethod
        def renamed(cls, values: Any) -> Any:
            return values | {"title": values["name"]} if "name" in values else values

    Line.__module__, Line.__qualname__ = "shop", "Line"
    new = Release(Release(line=record("model", name=(str, "a"))).save(), line=Line)
    assert new.actor.line.title == "a"
    assert Release(new.save(line=Line(title="b")), line=Line).actor.line.title == "b"


def test_extras_stay_extras_and_cached_properties_are_not_saved() -> None:
    class Line(BaseModel):
        model_config = ConfigDict(extra="allow")

    class Priced(BaseModel):
        model_config = ConfigDict(extra="forbid")

        @cached_property
        def total(self) -> int:
            return 3

    release = Release(line=Line, priced=Priced)
    assert release.actor.priced.total == 3
    stored = release.save(line=Line(colour="red"))
    assert (b"total" in stored, Release(stored, line=Line, priced=Priced).actor.line.colour) == (False, "red")
    earlier = saved_without_types(priced=Tagged(f"{__name__}.{Priced.__qualname__}", {"total": 3}, []))
    assert b"total" not in Release(earlier, priced=Priced).save()


def test_types_are_not_checked_in_a_state_that_does_not_record_them() -> None:
    stored = saved_without_types(line=Tagged("shop.Line", {"note": None}))
    assert Release(stored, line=record("dataclass", note=(str, ""))).actor.line.note is None


def test_a_registered_type_may_be_saved_as_a_dict() -> None:
    class Money(dict):
        pass

    register_type(Money, pack=dict, unpack=Money)
    loaded = Release(Release(cash=Money).save(cash=Money(cents=3)), cash=Money).actor.cash
    assert (type(loaded), loaded) == (Money, {"cents": 3})


def test_a_former_field_does_not_become_an_extra_of_an_open_model() -> None:
    later, earlier = (record("model", __config__={"extra": "allow"}, **more) for more in ({"day": (date, ...)}, {}))
    old = Release(Release(line=later | None).save(line=later(day=date(2030, 1, 1))), line=earlier | None)
    assert old.actor.line.model_extra == {}
    assert Release(old.save(), line=later | None).actor.line.day == date(2030, 1, 1)


def test_a_message_inside_a_dataclass_is_built() -> None:
    line = record("message", sku=(str, ""))
    order = record("dataclass", "Order", line=(line, None))
    assert Release(Release(order=order).save(order=order(line=line())), order=order).actor.order.line == line()


def test_a_new_field_gets_its_default_in_a_state_that_does_not_record_types() -> None:
    line = record("dataclass", sku=(str, ""), count=(int, 4))
    assert Release(saved_without_types(line=Tagged("shop.Line", {"sku": "fig"})), line=line).actor.line == line(
        sku="fig"
    )


def tidy(**fields: Any) -> Any:
    """Make a class whose ``__post_init__`` strips its name and sorts its prices."""

    def post_init(self: Any) -> None:
        self.name, self.prices = self.name.strip(), dict(sorted(self.prices.items()))

    hints = {"name": str, "prices": dict[str, int], **fields}
    return make_dataclass("Shelf", [(*item, None) for item in hints.items()], namespace={"__post_init__": post_init})


@pytest.mark.parametrize("fields", [{}, {"size": int | None}, {"size": int, "name": str | None}])
def test_a_changed_class_does_not_change_a_saved_value(fields: dict[str, Any]) -> None:
    old = tidy(size=int)
    shelf = old("", {}, 1)
    shelf.name, shelf.prices = " top ", {"pear": 1, "fig": 1}
    new = Release(Release(shelf=old | None).save(shelf=shelf), shelf=tidy(**fields) | None)
    assert (new.actor.shelf.name, [*new.actor.shelf.prices]) == (" top ", ["pear", "fig"])
    assert new.schema.take_warnings() == []


def test_a_dict_from_migrate_passes_through_post_init_without_a_warning() -> None:
    shelf = tidy()
    stored = Release(former=shelf | None).save(former=shelf("top", {}))
    renames = {"migrate": lambda _, old: {"shelf": old["former"] | {"name": " low "}}}
    new = Release(stored, renames, shelf=shelf | None)
    assert (new.actor.shelf.name, new.schema.take_warnings()) == ("low", [])


def test_a_model_that_forbids_extras_may_lose_one_field_and_gain_another() -> None:
    old, new = (record("model", __config__={"extra": "forbid"}, **{name: (int, 1)}) for name in ("size", "count"))
    assert Release(Release(line=old).save(), line=new).actor.line == new()


def test_migrate_runs_for_a_dataclass_that_has_become_a_model_which_refuses_it() -> None:
    stored = Release(line=record("dataclass", sku=(str, ""))).save()
    line = record("model", sku=(str, Field("x", min_length=1)))
    assert Release(stored, {"migrate": lambda *_: {"line": {"sku": "fig"}}}, line=line).actor.line.sku == "fig"
