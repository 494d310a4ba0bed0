"""The classes of an imagined program, and a generator of annotations and values that use them.

Annotations and values are source text, so that they can be evaluated in this module and in a copy under another name.
"""

# ruff: noqa: F401 - the generated text uses these names

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from pathlib import Path
from typing import (
    Annotated,
    Any,
    Dict,
    Generic,
    List,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    Optional,
    Tuple,
    TypeVar,
    Union,
)
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel, ConfigDict, Field, field_validator
from typing_extensions import TypeAliasType, TypedDict

from clusterkit import DottedVersionVectorSet, VectorClock, message, register_type

T = TypeVar("T")
Bounded = TypeVar("Bounded", bound=int)
Cents = NewType("Cents", int)
Prices = TypeAliasType("Prices", dict[str, Decimal])
Listed = TypeAliasType("Listed", list[T], type_params=(T,))


class Colour(StrEnum):
    RED = "red"
    BLUE = "blue"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Ratio(float, Enum):
    HALF = 0.5


class Shape(Enum):
    ROUND = 1


class Rights(IntFlag):
    READ = 1
    WRITE = 2


class Mode(Flag):
    FAST = 1


class Point(NamedTuple):
    x: int
    y: Decimal = Decimal(0)


class Address(TypedDict):
    street: str
    since: NotRequired[date]


@dataclass
class Line:
    sku: str
    price: Decimal = Decimal(1)
    tags: set[str] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class Key:
    number: int


@dataclass
class Tree:
    name: str
    children: "list[Tree]"


@dataclass
class Box(Generic[T]):
    content: T


@message
@dataclass
class Order:
    number: int
    lines: tuple[Line, ...] = ()


class Person(BaseModel):
    name: str
    age: int = 0


class Team(BaseModel):
    model_config = ConfigDict(extra="allow")
    lead: Person
    founded: date | None = None


class Rated(BaseModel):
    stars: int = Field(ge=0, le=5)
    title: str = ""

    @field_validator("title")
    @classmethod
    def _strip(cls, title):
        return title.strip()


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


class Opaque:
    def __repr__(self):
        return "Opaque()"


register_type(Money, lambda money: money.cents, Money, name="money")


def changed(model, **values):
    """Assign to the fields of a model, which pydantic does not validate."""
    for name, value in values.items():
        setattr(model, name, value)
    return model


class DeclinedError(Exception):
    def __init__(self, *reasons, detail=None):
        super().__init__(*reasons)
        self.detail = detail


class WordyError(LookupError):
    def __init__(self, thing):
        self.thing = thing

    def __str__(self):
        return f"no {self.thing!r}"


def local_error(*args):
    class LocalError(ValueError):
        pass

    return LocalError(*args)


def caused(error, cause):
    error.__cause__ = cause
    error.add_note("a note")
    return error


HASHABLE = {
    "int": ["0", "-7", "2**40"],
    "str": ["''", "'red'", "'é\\n'"],
    "bytes": ["b'x'"],
    "bool": ["True"],
    "float": ["1.5", "2"],
    "None": ["None"],
    "Cents": ["5"],
    "Bounded": ["3"],
    "Decimal": ["Decimal('1.10')"],
    "UUID": ["UUID(int=5)"],
    "Path": ["Path('a/b')"],
    "date": ["date(2024, 2, 29)"],
    "time": ["time(1, 2)"],
    "timedelta": ["timedelta(seconds=1.5)"],
    "datetime": [
        "datetime(2024, 1, 1)",
        "datetime(2024, 1, 1, tzinfo=UTC)",
        "datetime(2024, 7, 1, tzinfo=ZoneInfo('Europe/Paris'))",
    ],
    "Colour": ["Colour.RED", "'blue'"],
    "Level": ["Level.HIGH", "1", "3"],
    "Ratio": ["Ratio.HALF"],
    "Shape": ["Shape.ROUND"],
    "Rights": ["Rights(3)"],
    "Mode": ["Mode.FAST"],
    "Literal['a', 1, None]": ["'a'", "1", "None", "'b'"],
    "Literal[Colour.RED]": ["Colour.RED"],
    "Key": ["Key(1)"],
    "Point": ["Point(1, Decimal(2))", "(1,)"],
}
LEAVES = HASHABLE | {
    "Any": ["1", "[(1, 2)]", "{'a': None}", "Decimal(1)", "Order(1)"],
    "object": ["'x'"],
    "T": ["1"],
    "bytearray": ["bytearray(b'x')"],
    "list": ["[1, 'a']"],
    "List": ["[]"],
    "tuple": ["(1, 'a')"],
    "Tuple": ["(1,)"],
    "tuple[()]": ["()"],
    "dict": ["{'a': 1}", "{1: 2}"],
    "Dict": ["{'a': 1}"],
    "set": ["{1}"],
    "frozenset": ["frozenset([1])"],
    "Prices": ["{'a': Decimal(1)}"],
    "Address": ["{'street': 's'}", "{'street': 's', 'since': date(2020, 1, 1)}", "{'town': 1}"],
    "Line": ["Line('a')", "Line('b', Decimal('2.50'), {'x'})", "Line(1)"],
    "Tree": ["Tree('a', [Tree('b', [])])"],
    "Order": ["Order(1, (Line('a'),))", "Order('one')"],
    "Person": ["Person(name='a')", "Person(name='b', age=3)", "changed(Person(name='a'), age='7')"],
    "Team": ["Team(lead=Person(name='a'), founded=date(2020, 1, 1), motto=(1, 2))"],
    "Rated": ["Rated(stars=1)", "changed(Rated(stars=1), stars=9)", "changed(Rated(stars=1), title=' a')"],
    "Money": ["Money(3)"],
    "Opaque": ["Opaque()"],
    "VectorClock": ["VectorClock.from_dict({})"],
    "DottedVersionVectorSet[int]": ["DottedVersionVectorSet()"],
    "type[Line]": ["None"],
}
WRAPPERS = [  # A and B are annotations, a and b their values; K and k are hashable
    ("list[{A}]", "[{a}, {a}]"),
    ("List[{A}]", "({a},)"),
    ("Sequence[{A}]", "[{a}]"),
    ("Listed[{A}]", "[{a}]"),
    ("tuple[{A}, ...]", "({a}, {a})"),
    ("tuple[{A}, {B}]", "({a}, {b})"),
    ("set[{K}]", "{{{k}}}"),
    ("frozenset[{K}]", "frozenset([{k}])"),
    ("dict[str, {A}]", "{{'k': {a}}}"),
    ("dict[{K}, {A}]", "{{{k}: {a}}}"),
    ("Mapping[{K}, {A}]", "{{{k}: {a}}}"),
    ("OrderedDict[str, {A}]", "OrderedDict(k={a})"),
    ("defaultdict[str, list[{A}]]", "defaultdict(list, k=[{a}])"),
    ("Counter[{K}]", "Counter([{k}])"),
    ("Optional[{A}]", "{a}"),
    ("Union[{A}, {B}]", "{a}"),
    ("Union[{A}, {B}, None]", "{b}"),
    ("Annotated[{A}, 'note']", "{a}"),
    ("Box[{A}]", "Box({a})"),
]
ERRORS = [
    "ValueError({a}, {b})",
    "KeyError({a})",
    "OSError(2, 'missing', 'a.txt')",
    "DeclinedError({a}, detail={b})",
    "WordyError({a})",
    "local_error({a})",
    "caused(DeclinedError({a}), WordyError({b}))",
    "DeclinedError(KeyError({a}), detail=WordyError)",
    "ExceptionGroup('some', [ValueError({a}), ExceptionGroup('more', [WordyError({b})])])",
    "ValueError('x' * 100_000, {a})",
    "StopIteration({a})",
]


def generate(chance, depth):
    """Return an annotation, and a value that nearly always fits it."""
    if not depth:
        annotation = chance.choice([*LEAVES])
        return annotation, chance.choice(LEAVES[annotation])
    (first, a), (second, b) = generate(chance, depth - 1), generate(chance, chance.randrange(depth))
    key = chance.choice([*HASHABLE])
    parts = {"A": first, "a": a, "B": second, "b": b, "K": key, "k": chance.choice(HASHABLE[key])}
    annotation, value = chance.choice(WRAPPERS)
    return annotation.format(**parts), value.format(**parts)
