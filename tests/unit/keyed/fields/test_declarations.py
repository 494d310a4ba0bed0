"""A class must say which of its public attributes are state, and keeps its saved values when it does so later."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property, partial
from typing import Any, ClassVar, Final, Literal, NamedTuple

import pytest

from clusterkit import ConfigError
from clusterkit.services.keyed.fields.schema import Schema
from tests.support.state_values import describe
from tests.unit.keyed.releases import Release, set_in_init


@dataclass
class Totals:
    lines: list[str] = field(default_factory=list)


def fields_of(cls: type, factory: Any = None) -> list[str]:
    schema = Schema(cls, factory or cls, {"key", "link", "mailbox"})
    schema.pack_defaults()
    assert schema.take_warnings() == []
    return [name for name in schema.types if not name.startswith("_")]


def class_with(*bases: type, **attributes: Any) -> type:
    return type("Cart", bases, attributes)


@pytest.mark.parametrize("value", [[], {"fig": 1}, set(), deque(), bytearray(), Totals()], ids=repr)
@pytest.mark.parametrize("name", ["items", "ITEMS"])
def test_a_mutable_class_attribute_is_refused_even_in_a_mixin_or_if_nothing_is_saved(name: str, value: Any) -> None:
    cls = class_with(type("Mixin", (), {name: value}))
    with pytest.raises(ConfigError, match=rf"Cart\.{name} .*share.*ClassVar"):
        Schema(cls, cls)


@pytest.mark.parametrize("annotations", [{}, {"_seen": list[str]}])
def test_an_empty_container_in_the_class_is_refused_even_if_it_is_private(annotations: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"share.*Cart\._seen.*__init__.*ClassVar"):
        fields_of(class_with(_seen=[], __annotations__=annotations))


@pytest.mark.parametrize("value", [0, 3, None, "lobby", (), cached_property(lambda _: 1)])
def test_another_class_attribute_without_an_annotation_is_refused(value: Any) -> None:
    with pytest.raises(ConfigError, match=r"Cart\.total would not be saved.*ClassVar"):
        fields_of(class_with(total=value))
    assert fields_of(class_with(class_with(total=value), __annotations__={"total": ClassVar})) == []


def test_declared_attributes_constants_and_methods_are_accepted() -> None:
    class Base:
        tags: list[str]
        limit: ClassVar[int] = 1

    class Cart(Base):
        key: str
        url: Final[str]
        tags = ["new"]  # noqa: RUF012
        limit = 2
        sizes: ClassVar[list[str]] = []
        MAXIMUM = 3
        owner = None
        mailbox = 10
        _prices = {"fig": 1}  # noqa: RUF012
        _cache: ClassVar[dict[str, int]] = {}
        _pool: ClassVar[dict[str, Unimported]] = {}  # noqa: F821
        Error = KeyError
        size = property(len)
        make = classmethod(lambda cls: cls())

        def __init__(self) -> None:
            self.url, self._token = "https://example.com", "secret"
            self.owner, self.count, self.seen, self.totals = None, 0, Counter(), Totals()

    assert fields_of(Cart) == ["tags", "owner", "count", "seen", "totals"]


class Billing:
    plan: str

    def __init__(self, api_key: str = "sk-secret", region: str = "north") -> None:
        self.api_key, self.region, self.plan = api_key, region, "free"


def test_the_values_of_a_constructor_are_refused_by_name_unless_they_are_blank() -> None:
    with pytest.raises(ConfigError, match=r"sets Billing\.api_key, Billing\.region without.*annotate.* _") as caught:
        fields_of(Billing)
    assert "sk-secret" not in str(caught.value)
    assert fields_of(Billing, partial(Billing, "", "")) == ["plan", "api_key", "region"]


def test_a_dataclass_declares_its_fields() -> None:
    @dataclass
    class Cart:
        currency: str = "EUR"
        tags: list[str] = field(default_factory=lambda: ["new"])

    assert fields_of(Cart) == ["currency", "tags"]


def test_the_subclass_of_a_factory_declares_only_what_its_constructor_sets() -> None:
    subclass = class_with(Billing, __annotations__={"api_key": str, "region": Final[str]})
    assert fields_of(Billing, subclass) == ["plan", "api_key"]
    with pytest.raises(ConfigError, match="total would not be saved: annotate it in Billing"):
        fields_of(Billing, class_with(subclass, __annotations__={"total": int}, total=0))


def test_a_slot_is_a_field_if_the_constructor_sets_it_and_is_refused_otherwise() -> None:
    attributes = {"__slots__": ("thing", "__dict__"), **set_in_init(list)}
    first = Release(None, attributes)
    first.actor.thing.append("pear")
    assert Release(first.save(), attributes).actor.thing == ["pear"]
    with pytest.raises(ConfigError, match=r"Cart\.later .*set it in __init__"):
        Release(None, attributes | {"__slots__": ("thing", "later", "__dict__")})


def test_a_field_with_the_name_of_a_reserved_method_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"Cart\.link .*rename"):
        fields_of(class_with(__annotations__={"link": str}, link=lambda _: None))


def test_an_alias_of_a_field_from_the_constructor_is_refused() -> None:
    def construct(self: Any) -> None:
        self.name = self._name = ""
        self.items = self._alias = []

    with pytest.raises(ConfigError, match=r"Cart\._alias .* when items is loaded"):
        fields_of(class_with(__init__=construct))


def test_an_object_that_the_constructor_gives_to_every_key_is_refused() -> None:
    shared: list[str] = []
    with pytest.raises(ConfigError, match=r"share one list as Cart\.thing"):
        fields_of(class_with(**set_in_init(lambda: shared)))
    assert fields_of(class_with(**set_in_init(shared.copy))) == ["thing"]


def test_a_later_attribute_must_be_declared_or_private() -> None:
    cls = class_with(__annotations__={"count": int, "client": Final})
    cart = (schema := Schema(cls, cls, {"key"})).new()
    cart.key = cart.count = cart.client = cart._cache = 1
    schema.check_attributes(cart)
    cart.total = 1
    with pytest.raises(ConfigError, match=r"Cart\.total .*annotate"):
        schema.check_attributes(cart)


class Level(IntEnum):
    HIGH = 1


class Point(NamedTuple):
    x: int
    y: int


KEPT = [
    *((dict[str, int], Counter("aab")), (dict, defaultdict(list, a=[(1, 2)])), (dict[str, Any], OrderedDict(a=()))),
    *((list, [(0, 1)]), (Any, (1, Level.HIGH)), (int | None, Level.HIGH), (tuple[int, ...], Point(1, 2))),
    *((list[tuple[float, Literal["a"]]], [(1.5, "a")]), (list[Point], [Point(1, 2)]), (set[int], {Level.HIGH})),
]
CONVERTED = [
    (list[int], (1, 2), [1, 2]),
    (dict[str, list[int]] | None, {"a": (1,)}, {"a": [1]}),
    (list[list[int]], [(1,)], [[1]]),
    (Counter[str], defaultdict(int, a=1), Counter(a=1)),
]


@pytest.mark.parametrize(("hint", "saved", "loaded"), [*((*pair, pair[1]) for pair in KEPT), *CONVERTED], ids=str)
def test_a_first_annotation_keeps_the_saved_types_unless_it_names_others(hint: Any, saved: Any, loaded: Any) -> None:
    stored = Release(None, set_in_init(lambda: None)).save(thing=saved)
    for _ in range(2):
        release = Release(stored, {"thing": None}, thing=hint)
        assert (describe(release.actor.thing), release.schema.take_warnings()) == (describe(loaded), [])
        stored = release.save()


def test_a_later_annotation_decides_the_types() -> None:
    stored = Release(thing=dict[str, int]).save(thing=Counter("a"))
    assert type(Release(stored, thing=dict[str, float]).actor.thing) is dict
