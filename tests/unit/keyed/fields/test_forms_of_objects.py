"""What an object holds beside its fields is loaded as it was, or reported; and the advice in the report works."""

from collections import defaultdict
from dataclasses import InitVar, dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from enum import IntEnum
from functools import cached_property, partial
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from pydantic import BaseModel, Field, PrivateAttr

from clusterkit import register_type
from clusterkit.errors import ConfigError
from clusterkit.services.keyed.fields.forms import Restoration
from tests.unit.keyed.releases import Release, set_in_init, warnings_for


class Level(IntEnum):
    HIGH = 2


class Account(BaseModel):
    name: str = "ada"
    _visits: int = 0
    _seen: list[Any] = PrivateAttr(default_factory=list)
    _title: str

    def model_post_init(self, _: Any) -> None:
        self._title = self.name.title()

    @cached_property
    def _cache(self) -> int:
        return 1


@pytest.mark.parametrize("count", [1, 20])
@pytest.mark.parametrize("name", ["_visits", "_seen"])
def test_a_change_of_only_a_private_attribute_is_reported(name: str, count: int) -> None:
    release = Release(accounts=list[Account])
    last = release.actor.accounts = [Account() for _ in range(count)]
    assert last[-1]._cache == 1
    packed = release.schema.pack(release.actor, {})
    assert release.schema.take_warnings() == []
    if name == "_visits":
        last[-1]._visits += 1
    else:
        last[-1]._seen.append(last)
    release.schema.pack(release.actor, {}, packed)
    [warning] = release.schema.take_warnings()
    assert f"Cart.accounts[{count - 1}] has a private attribute {name} that is not saved" in warning


def test_a_private_attribute_of_a_model_with_only_scalars_is_reported() -> None:
    (account := Account())._visits = 1
    assert "_visits" in warnings_for([account], list[Account])[0]


class Priced:
    @cached_property
    def total(self) -> int:
        return self.price  # type: ignore[attr-defined]


@dataclass
class Line(Priced):
    price: int


class Item(Priced, BaseModel):
    price: int


@dataclass
class Eager(Line):
    def __post_init__(self) -> None:
        assert self.total


@pytest.mark.parametrize("kind", [Line, Item, Eager])
def test_the_result_of_a_cached_property_is_reported_unless_loading_gives_it_again(kind: Any) -> None:
    value = kind(price=1)
    assert (warnings_for(value, kind), value.total) == ([], 1)
    value.price = 2
    [warning] = warnings_for(value, kind)
    assert "Cart.thing has a cached_property total that is not saved" in warning


@pytest.mark.parametrize("kind", [property, cached_property])
def test_a_property_of_the_actor_is_no_field(kind: Any) -> None:
    with pytest.raises(ConfigError, match=r"Cart\.total is a property"):
        Release(None, {"total": kind(lambda _: 1)}, total=int)


def test_an_extra_with_the_name_of_a_field_is_reported() -> None:
    class User(BaseModel, extra="allow"):
        number: int = Field(0, alias="id")

    assert warnings_for(User(id=1, other=2), User) == []
    assert "extra value that will replace its field number" in warnings_for(User(number=2), User)[0]


def test_the_advice_for_an_init_var_works() -> None:
    @dataclass
    class Login:
        digest: int = 0
        password: InitVar[str] = ""

    with pytest.raises(ConfigError, match=r"InitVar password: .* register_type") as caught:
        Release(login=Login)
    assert "@message" not in str(caught.value)
    register_type(Login, pack=lambda login: login.digest, unpack=Login)
    assert Release(Release(login=Login).save(login=Login(7)), login=Login).actor.login == Login(7)


PARIS, CET = ZoneInfo("Europe/Paris"), timezone(timedelta(hours=1), "CET")
MOMENTS = [
    datetime(2030, 3, 31, 2, 30, tzinfo=PARIS),  # it does not exist
    datetime(2030, 10, 27, 2, 30, tzinfo=PARIS, fold=1),  # it exists twice
    *(datetime(2030, 1, 1, tzinfo=zone) for zone in (ZoneInfo("UTC"), UTC, CET, timezone(timedelta(hours=1)))),
    *(time(1, tzinfo=zone) for zone in (ZoneInfo("UTC"), CET)),
]


@pytest.mark.parametrize("moment", MOMENTS, ids=repr)
def test_a_moment_keeps_its_zone_and_the_name_of_its_zone(moment: Any) -> None:
    kind = type(moment)
    for hint, value in ((kind | None, moment), (dict[kind, set[kind]], {moment: {moment}})):
        release = Release(thing=hint)
        loaded = Release(release.save(thing=value), thing=hint).actor.thing
        assert (repr(loaded), release.schema.take_warnings()) == (repr(value), [])


def test_a_zone_that_this_machine_lacks_leaves_the_offset() -> None:
    release = Release(thing=time)
    restoration = Restoration(release.schema._packer._fields["thing"].classes, None)
    assert restoration.apply(["ZoneInfo", "UTC"], time(1, tzinfo=UTC)).tzinfo is ZoneInfo("UTC")
    assert restoration.apply(["ZoneInfo", "Nowhere"], time(1, tzinfo=UTC)).tzinfo is UTC
    assert restoration.failed


def test_the_keys_of_a_dict_keep_their_own_types() -> None:
    value = {"a": 1, "b": 2, (1, 2): 3, Level.HIGH: 4}
    attributes = set_in_init(dict)
    assert repr(Release(Release(None, attributes).save(thing=value), attributes).actor.thing) == repr(value)


def test_a_factory_that_differs_from_the_initial_one_in_its_code_or_its_values_is_reported() -> None:
    def closure(start: int) -> Any:
        return lambda: start

    def default(start: int) -> Any:
        return lambda value=start: value

    pairs = [
        (closure(1), closure(2)),
        (default(1), default(2)),
        (lambda: 1, lambda: 2),
        (partial(int), partial(int, 2)),
    ]
    for initial, other in pairs:
        release = Release(None, set_in_init(lambda initial=initial: defaultdict(initial)))
        assert release.schema.take_warnings() == []
        release.save(thing=defaultdict(other))
        assert "default_factory is not saved" in release.schema.take_warnings()[0]


def test_a_warning_shows_attributes_and_indexes_but_no_key() -> None:
    @dataclass
    class Box:
        inner: Any

    [warning] = warnings_for(Box([{"secret": type("Text", (str,), {})()}]), Box)
    assert "Cart.thing.inner[0][...] is of type Text" in warning


def test_an_attribute_without_equality_is_reported_if_loading_does_not_make_it() -> None:
    line = Line(1)
    line.token = object()
    [warning] = warnings_for(line, Line)
    assert "Cart.thing has an attribute token that is not saved" in warning


def test_a_factory_that_post_init_makes_again_is_not_reported() -> None:
    @dataclass
    class Scores:
        points: dict[str, int]

        def __post_init__(self) -> None:
            self.points = defaultdict(lambda: 100, self.points)

    assert warnings_for(Scores({"ada": 1}), Scores) == []


def test_an_attribute_that_a_registered_class_leaves_out_is_not_reported() -> None:
    @dataclass
    class Page:
        text: str

    register_type(Page, pack=lambda page: page.text, unpack=Page)
    page = Page("a")
    page.rendered = "<p>a</p>"
    assert warnings_for(page, Page) == []


def test_a_naive_datetime_keeps_its_fold_and_an_array_needs_no_annotation() -> None:
    naive = MOMENTS[1].replace(tzinfo=None)
    for hint, value in ((datetime | None, naive), (dict[str, Any], {"array": np.ones(2), "number": np.int8(1)})):
        release = Release(thing=hint)
        loaded = Release(release.save(thing=value), thing=hint).actor.thing
        assert (repr(loaded), release.schema.take_warnings()) == (repr(value), [])
