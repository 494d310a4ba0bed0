"""Values of the types in a handler's annotations arrive as they were sent. Other values are not converted."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import STRICT, Enum, Flag, IntEnum, IntFlag, StrEnum
from fractions import Fraction
from ipaddress import IPv4Address, IPv6Network, ip_address, ip_network
from pathlib import Path, PurePosixPath
from typing import (
    Annotated,
    Any,
    Final,
    Generic,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    Optional,
    TypedDict,
    TypeVar,
    Union,
    cast,
)
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import numpy as np
import numpy.typing as npt
import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr

from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.codecs.objects import register_type
from clusterkit.core.values.message_types import message
from clusterkit.core.values.payload import MAX_DEPTH, TYPED_EXT, PayloadError, decode, encode
from clusterkit.core.values.signatures import UNTYPED, Signature, signature_of
from clusterkit.errors import UnsupportedPayload

T = TypeVar("T")
K = TypeVar("K", bound=date)
Either = TypeVar("Either", date, Decimal)
DAY = date(2026, 1, 2)
PI = Decimal("3.140")
ID = UUID(int=7)


class Colour(StrEnum):
    RED = "red"


class Level(IntEnum):
    LOW = 1


class Ratio(float, Enum):
    HALF = 0.5


class Shape(Enum):
    ROUND = (1, 2)


class Rights(IntFlag):
    READ = 1
    WRITE = 2


class Exact(IntFlag, boundary=STRICT):
    ONLY = 1


class Days(Flag):
    SATURDAY = 1
    SUNDAY = 2


class Point(NamedTuple):
    x: int
    day: date = DAY


class Line(NamedTuple):
    start: Point
    end: Point


class Node(TypedDict):
    day: date
    next: NotRequired["list[Node]"]


class Row(TypedDict):
    price: Decimal
    note: NotRequired[str]


@dataclass(frozen=True, slots=True)
class Item:
    name: str
    price: Decimal
    parts: "tuple[Item, ...]" = ()
    id: UUID = field(default=ID, kw_only=True)


@dataclass
class Box(Generic[T]):
    content: T


@dataclass
class PriceBox(Box[Decimal]):
    full: bool = True


@message
@dataclass
class Note:
    text: str


class Order(BaseModel):
    model_config = ConfigDict(extra="allow")

    number: int = Field(alias="orderNumber")
    due: date
    items: list[Item] = []
    status: Colour = Colour.RED
    raw: bytes = b"\xff"
    page: HttpUrl | None = None
    key: SecretStr | None = None


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True)

    prices: dict[int, Decimal]
    at: datetime


class Ids(RootModel[list[UUID]]):
    pass


class Money:
    def __init__(self, cents: int) -> None:
        if cents < 0:
            raise ValueError("too little")
        self.cents = cents

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Money) and self.cents == other.cents

    def __hash__(self) -> int:
        return self.cents


register_type(Money, pack=lambda money: money.cents, unpack=Money, name="money")
Cents = NewType("Cents", Decimal)


class Meta(type):
    __hash__ = None  # type: ignore[assignment]


class Unhashable(metaclass=Meta):
    """A class that cannot be a key."""


class TypeAliasType:
    """What ``type Name = ...`` makes."""

    def __init__(self, value: Any) -> None:
        self.__value__ = value

    def __or__(self, other: Any) -> Any:
        return Union[cast("Any", self), other]  # noqa: UP007 - the operator is this one

    __ror__ = __or__

    def __call__(self) -> None:
        """Let `Union` take it for a type."""


listed: Any = list
tree = TypeAliasType(None)
tree.__value__ = listed[date | tree]
keyed: Any = dict
branch = TypeAliasType(None)
branch.__value__ = listed[branch] | date
Json = Union[dict[str, "Json"], list["Json"], str, int, None]  # noqa: UP007 - a name in quotes


def handler(annotation: Any) -> Signature:
    def method(self: Any, value: Any, *rest: Any, named: Any = None, **others: Any) -> Any: ...

    method.__annotations__ = dict.fromkeys(("value", "rest", "named", "others", "return"), annotation)
    return signature_of(method)


def crossed(annotation: Any, value: Any) -> Any:
    """Send a value as each kind of argument and as a result, check that all agree, and return it."""
    types = handler(annotation)
    first, second = decode(encode((value, value), "args", types.arguments), "args", types.arguments)
    named = decode(encode({"named": value, "x": value}, "kwargs", types.named), "kwargs", types.named)
    result = decode(encode(value, "reply", types.result), "reply", types.result)
    for each in (second, named["named"], named["x"], result):
        assert type(each) is type(first)
        assert np.array_equal(each, first) if isinstance(each, np.ndarray) else each == first
    return first


SAME: list[tuple[Any, Any]] = [
    (date, DAY),
    (time, time(1, 2, 3, 4, tzinfo=UTC)),
    (timedelta, timedelta(days=-2, microseconds=7)),
    (timedelta, timedelta(hours=1)),
    (timedelta, timedelta.max),
    (datetime, datetime(2026, 1, 1, 5)),  # noqa: DTZ001 - of no zone
    (datetime, datetime(2026, 1, 1, 5, tzinfo=UTC)),
    (date, datetime(2026, 1, 1, 5, tzinfo=UTC)),
    (Decimal, PI),
    (UUID, ID),
    (Path, Path("/tmp/ö")),
    (PurePosixPath, PurePosixPath("a/b")),
    (IPv4Address, ip_address("10.0.0.1")),
    (IPv6Network, ip_network("fe80::/64")),
    (bytearray, bytearray(b"x")),
    (set[int], {1, 2}),
    (set, {"a", (1, (2,))}),
    (dict, {(1, (2,)): 1}),
    (frozenset[Decimal], frozenset({PI})),
    (AbstractSet[date], frozenset({DAY})),
    (set[tuple[int, str]], {(1, "a")}),
    (tuple, (1, "a")),
    (tuple[()], ()),
    (tuple[int, ...], (1, 2)),
    (tuple[int, date], (1, DAY)),
    (tuple[int], (1, 2)),
    (list[Decimal], [PI, "loose"]),
    (Sequence[Decimal], [PI]),
    (dict[int, Point], {1: Point(2)}),
    (dict[date, int], {}),
    (dict, {1: "x", "y": (2.5)}),
    (dict[Colour, int], {Colour.RED: 1}),
    (dict[str, dict[Level, set[UUID]]], {"a": {Level.LOW: {ID}}}),
    (Mapping[tuple[int, int], Decimal], {(1, 2): PI}),
    (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    (Counter[date], Counter([DAY, DAY])),
    (Colour, Colour.RED),
    (Level, Level.LOW),
    (Ratio, Ratio.HALF),
    (Shape, Shape.ROUND),
    (Rights, Rights.READ | Rights.WRITE),
    (Rights | str, "x"),
    (Exact, 4),
    (Days, Days.SATURDAY | Days.SUNDAY),
    (Fraction, Fraction(1, 3)),
    (Point, Point(1, date(2000, 1, 1))),
    (Line, Line(Point(1), Point(2))),
    (Row, {"price": PI, "note": "x", "more": 1}),
    (Item, Item("a", PI, (Item("b", PI, id=UUID(int=9)),))),
    (Box[date], Box(DAY)),
    (Box[Box[set[int]]], Box(Box({1}))),
    (PriceBox, PriceBox(PI)),
    (Note, Note("x")),
    (Order, Order(orderNumber=1, due=DAY, items=[Item("a", PI)], page="http://x/", key="k", more=[1])),  # type: ignore[call-arg, arg-type]
    (Strict, Strict(prices={1: PI}, at=datetime(2026, 1, 1))),  # noqa: DTZ001 - of no zone
    (Ids, Ids([ID])),
    (Money, Money(5)),
    (dict[Money, Money], {Money(1): Money(2)}),
    (np.int32, np.int32(5)),
    (np.float64, np.float64(0.5)),
    (np.float32, np.float32(0.5)),
    (np.datetime64, np.datetime64("2026-01-01")),
    (np.str_, "x"),
    (np.ndarray, np.array([["a"], ["bc"]])),
    (npt.NDArray[np.float64], np.arange(6.0).reshape(2, 3).T),
    (np.ndarray, np.zeros((2, 0, 3), complex)),
    (np.ndarray, np.array(5)),
    (list[np.ndarray], [np.array(5)]),
    (date | None, DAY),
    (date | None, None),
    (Optional[Decimal], PI),
    (Decimal | date | str, DAY),
    (Decimal | date | str, "2026-01-02"),
    (list[date] | list[Decimal], [PI]),
    (set[int] | list[int], [1]),
    (set[int] | frozenset[int], frozenset({1})),
    (datetime | date, DAY),
    (tuple[int, int] | tuple[int, int, int] | None, (1, 2, 3)),
    (Row | dict[int, str], {1: "a"}),
    (Item | Box[int], Box(1)),
    (Point | list[int], [1, 2, 3]),
    (np.float64 | str, np.float64(1)),
    (bytearray | str, "a"),
    (dict[int, date] | None, {1: "loose", 2: DAY}),
    (Point | str, "x"),
    (set[date] | set[Decimal], {PI}),
    (dict[str, date] | dict[str, Decimal], {"a": PI}),
    (dict[Any, int] | str, "x"),
    (TypeAliasType(date | Decimal) | int, DAY),
    (tree, [DAY, [DAY, []]]),
    (TypeAliasType(tree) | dict[int, str], {1: "x"}),
    (dict[str, date] | keyed[int, tree], {1: [DAY]}),
    (branch | None, [[DAY], DAY]),
    (tuple[dict[int, date]], ([1],)),
    (dict[int, date] | date, [1]),
    (set[int] | None, {"x"}),
    (tuple[int, int] | Annotated[list[str], ""], [1]),
    (Node, {"day": DAY, "next": [{"day": DAY}]}),
    (tuple[date, date] | None, (DAY, DAY, 1)),
    (Annotated[Decimal, "of euros"], PI),
    (Final[date], DAY),
    (Cents, PI),
    (Literal[Colour.RED, "x"], Colour.RED),
    (Literal["x", 1], "x"),
    (K, DAY),
    (Either, PI),
    (T, 1),
    (Json, {"a": [1, {"b": None}]}),
    (Any, [1, {"a": None}]),
    (object, 1),
    (tuple[Any, ...], ({"a": [{"b": None}]}, [[1]])),
    (TypeAliasType(NewType("Odd", cast("Any", 5))), 1),
    (Unhashable, 1),
    (dict[int, date] | tuple[int, ...], (1,)),
    ("no such name", 1),
    (Callable[[int], int], 1),
    (int, 1.5),  # a wrong annotation changes nothing
    (date, {"a": "dict"}),
    (Point, ["x"] * 3),
    (Colour, "no colour"),
    (Level, True),
    (set[int], [1, 1]),
    (Item, {"name": "a"}),
    (dict[str, int], [1]),
    (Row, [1]),
    (tuple[int, int], "ab"),
]


@pytest.mark.parametrize(("annotation", "value"), SAME)
def test_annotated_value_survives_a_round_trip(annotation: Any, value: Any) -> None:
    arrived = crossed(annotation, value)
    assert type(arrived) is type(value)
    if isinstance(value, np.ndarray):
        assert arrived.dtype == value.dtype
        assert arrived.shape == value.shape
        assert arrived.flags.writeable
    assert np.array_equal(arrived, value) if isinstance(value, np.ndarray) else arrived == value


def test_a_defaultdict_arrives_with_the_default_of_its_annotation() -> None:
    counts = crossed(defaultdict[str, defaultdict[int, int]], defaultdict(dict, a=defaultdict(int, {1: 2})))
    counts["a"][5] += 1
    counts["b"][6] += 1
    assert counts == {"a": {1: 2, 5: 1}, "b": {6: 1}}
    assert crossed(defaultdict[str, list[date]], defaultdict(list))["x"] == []
    for annotation in (defaultdict, defaultdict[str, Any], defaultdict[str, int | None]):
        with pytest.raises(KeyError):
            crossed(annotation, defaultdict(None, a=1))["b"]


# -- values that cannot be sent


@dataclass
class Temporary:
    days: InitVar[int]

    def __post_init__(self, days: int) -> None: ...


@dataclass
class Broken:
    fine: int

    @property
    def other(self) -> int:
        return 1

    def __getattribute__(self, name: str) -> Any:
        if name == "fine":
            raise OSError("gone")
        return super().__getattribute__(name)


class Child(Order):
    pass


endless: list[Any] = [DAY]
endless.append(endless)
REFUSED: list[tuple[Any, Any, str, str]] = [
    (Any, DAY, "args[0]", "datetime.date cannot be sent"),
    (int, DAY, "args[0]", "datetime.date cannot be sent"),
    (str, {1: 1}, "args[0]", "the key 1 is of type int"),
    (list[Decimal], [PI, ID], "args[0][1]", "uuid.UUID cannot be sent"),
    (dict[int, list[date]], {7: [DAY, ID]}, "args[0][7][1]", "uuid.UUID cannot"),
    (dict[Any, int], {ID: 1}, "args[0]", "the key UUID"),
    (dict[int, int], {1: 2**70}, "args[0]", "the int has 71 bits"),
    (Item, Item("a", PI, (Item(ID, PI),)), "args[0].parts[0].name", "uuid.UUID cannot"),  # type: ignore[arg-type]
    (Order, Order(orderNumber=1, due=DAY, more=DAY), "args[0].more", "datetime.date cannot"),  # type: ignore[call-arg]
    (Order, Child(orderNumber=1, due=DAY), "args[0]", "Child cannot"),
    (time, time(1, tzinfo=ZoneInfo("Europe/Berlin")), "args[0]", "offset of this time depends on the date"),
    (list[time], [time(1, tzinfo=ZoneInfo("Europe/Berlin"))], "args[0][0]", "offset of this time"),
    (np.ndarray, np.array([{}]), "args[0]", "cannot send a ndarray of object"),
    (np.ndarray, np.ma.masked_array([1]), "args[0]", "a masked array would lose its mask"),
    (np.ndarray, np.zeros(1, "i4,i4"), "args[0]", "cannot send a ndarray"),
    (Temporary, Temporary(1), "args[0]", "Temporary cannot"),
    (Broken, Broken(1), "args[0].fine", "cannot be read: OSError: gone"),
    (Rights | date, Shape.ROUND, "args[0]", "Shape cannot"),
    ("list[Unknown]", [DAY], "args[0]", "datetime.date cannot"),
    (tree, endless, "args", "nested deeper than 64"),
]


@pytest.mark.parametrize(("annotation", "value", "path", "says"), REFUSED)
def test_the_sender_refuses_with_the_path(annotation: Any, value: Any, path: str, says: str) -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode((value,), "args", handler(annotation).arguments)
    assert says in str(caught.value)
    assert caught.value.path.startswith(path)


def test_failing_pack_function_or_invalid_registration_is_rejected() -> None:
    class Odd:
        pass

    def fail(_: object) -> Any:
        raise OSError("no")

    register_type(Odd, pack=fail, unpack=fail)
    with pytest.raises(UnsupportedPayload, match="Odd cannot be sent: OSError: no"):
        encode((Odd(),), "args", handler(Odd).arguments)
    with pytest.raises(TypeError, match="takes a class"):
        register_type("Odd", pack=fail, unpack=fail)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must be a non-empty str"):
        register_type(Odd, pack=fail, unpack=fail, name="")


def test_sender_and_receiver_agree_on_the_depth_limit() -> None:
    value: Any = 1
    annotation: Any = int
    for _ in range(MAX_DEPTH // 3):
        value, annotation = {1: value}, dict[int, annotation]
    codec = handler(annotation).result
    assert decode(encode(value, "reply", codec), "reply", codec) == value
    value = {1: value}
    with pytest.raises(UnsupportedPayload, match="nested deeper"):
        encode(value, "reply", handler(dict[int, annotation]).result)


def test_values_with_a_type_nest_as_deep_as_others() -> None:
    def nested(levels: int) -> Any:
        value: Any = 1
        for _ in range(levels):
            value = frozenset([value])
        return value

    annotation: Any = Any
    for _ in range(MAX_DEPTH // 2):
        annotation = frozenset[annotation]
    codec = handler(annotation).result
    assert decode(encode(nested(MAX_DEPTH // 2), "reply", codec), "reply", codec) == nested(MAX_DEPTH // 2)
    with pytest.raises(UnsupportedPayload, match="nested deeper"):
        encode([nested(MAX_DEPTH // 2)], "reply", handler(list[annotation]).result)


# -- data from other senders


def typed(tag: Any, value: Any, *more: Any) -> bytes:
    def pack(value: Any) -> msgpack.ExtType:
        return msgpack.ExtType(TYPED_EXT, typed(value.tag, value.value))

    packed: bytes = msgpack.packb([tag, value, *more], default=pack)
    return packed


HOSTILE: list[tuple[Any, bytes, str]] = [
    (date, typed("Decimal", "1"), "a value of type 'Decimal', which the annotation does not name"),
    (int, typed("date", "2026-01-01"), "a value of type 'date'"),
    (list[int], typed("set", [1]), "a value of type 'set'"),
    (date, typed("date", "soon"), "not a valid date: ValueError"),
    (date, typed("date", Tagged("date", "2026-01-01")), "a value of type 'date'"),
    (timedelta, typed("timedelta", float("inf")), "OverflowError"),
    (timedelta, typed("timedelta", [1, 2, 3, 4, 5, 6, 7, 8]), "TypeError"),
    (UUID, typed("UUID", 5), "not a valid UUID"),
    (Shape, typed("tests.unit.values.test_typed_values.Shape", "SQUARE"), "Shape has no member 'SQUARE' on this node"),
    (Shape, typed("tests.unit.values.test_typed_values.Shape", 5), "Shape has no member '5'"),
    (Money, typed("money", -5), "not a valid Money: ValueError: too little"),
    (set[Any], typed("set", [{}]), "invalid set"),
    (set, typed("set", 5), "a value of type 'set'"),
    (dict[Any, Any], typed("map", [[{}], [1]]), "invalid dict"),
    (dict[int, Any], typed("map", [[1], []]), "expected [keys, values]"),
    (dict[int, Any] | None, typed("map", 1), "expected [keys, values]"),
    (dict[int, date], typed("map", [[1], [Tagged("UUID", "")]]), "args[0][1]: got a value of type 'UUID'"),
    (Item, typed("tests.unit.values.test_typed_values.Item", 5), "a value of type"),
    (Item, typed("tests.unit.values.test_typed_values.Item", {}), "lacks its field 'name'"),
    (Item, typed("tests.unit.values.test_typed_values.Item", {"size": 1}), "has no field 'size' on this node"),
    (
        Item,
        typed("tests.unit.values.test_typed_values.Item", {"name": Tagged("date", "")}),
        "args[0].name: got a value",
    ),
    (
        Order,
        typed("tests.unit.values.test_typed_values.Order", {"number": "x"}),
        "Order refused the fields: ValidationError",
    ),
    (np.ndarray, typed("array", ["|O", [1], b"12345678"]), "arrays of '|O'"),
    (np.ndarray, typed("array", ["f8,f8", [1], b"1" * 16]), "arrays of 'f8,f8'"),
    (np.ndarray, typed("array", ["<f8", [1 << 40], b"1" * 16]), "cannot reshape"),
    (np.ndarray, typed("array", ["<f8", [-1], b"1" * 16]), "expected [dtype, shape, data]"),
    (date | Decimal, typed("UUID", ""), "a value of type 'UUID'"),
    (date, msgpack.packb(5), "expected [type, value]"),
    (date, msgpack.packb([5, 5]), "expected [type, value]"),
    (date, b"", "Unpack"),
]


@pytest.mark.parametrize(("annotation", "data", "says"), HOSTILE)
def test_receiver_rejects_a_value_that_does_not_match_the_annotation(annotation: Any, data: bytes, says: str) -> None:
    packed = msgpack.packb([msgpack.ExtType(TYPED_EXT, data)])
    with pytest.raises(PayloadError) as caught:
        decode(packed, "args", handler(annotation).arguments)
    assert says in str(caught.value)
    assert str(caught.value).startswith("args")


def test_a_value_with_a_type_is_refused_where_nothing_is_annotated() -> None:
    packed = encode(({"day": [DAY]},), "args", handler(dict[str, list[date]]).arguments)
    for codec in (None, UNTYPED.arguments, handler(Any).arguments):
        with pytest.raises(PayloadError, match=r"args\[0\]\['day'\]\[0\]: got a value of type 'date'"):
            decode(packed, "args", codec)


PLAIN: list[tuple[Any, Any, Any]] = [
    (date, DAY, "2026-01-02"),
    (set[Decimal], {PI}, ["3.140"]),
    (dict[int, Item], {1: Item("a", PI)}, {"1": {"name": "a", "price": "3.140", "parts": [], "id": str(ID)}}),
    (SecretStr, SecretStr("x"), "**********"),
    (np.ndarray, np.array([[1, 2]], "u1"), [[1, 2]]),
    (np.int64, np.int64(5), 5),
    (np.ndarray, np.zeros((0, 2)), []),
    (np.ndarray, np.array(["a"]), {"dtype": "<U1", "shape": [1], "data": b"a\0\0\0"}),
]


@pytest.mark.parametrize(("annotation", "value", "plain"), PLAIN)
def test_receiver_without_annotations_gets_plain_values(annotation: Any, value: Any, plain: Any) -> None:
    packed = encode([value], "reply", handler(list[annotation]).result)
    assert decode(packed, "reply", UNTYPED.result) == [plain]
    assert encode([plain])


@pytest.mark.parametrize("data", [typed("map", [[1, "1"], [1, 2]]), typed("array", ["<f8", [9], b""])])
def test_typed_value_without_a_faithful_plain_form_is_rejected(data: bytes) -> None:
    with pytest.raises(PayloadError):
        decode(msgpack.packb(msgpack.ExtType(TYPED_EXT, data)), "reply", UNTYPED.result)
