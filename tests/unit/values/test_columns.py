"""The shortcut for long containers: which values take it, where it gives up, and its form on the wire."""

from collections import OrderedDict
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from io import BytesIO
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import numpy as np
import pytest
from pydantic import BaseModel, ConfigDict, Field, field_validator

from clusterkit import MessageTooLarge, UnsupportedPayload, VectorClock, message, register_type
from clusterkit.core.values import payload
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.columns.forms import MARK, as_rows, is_in_columns
from clusterkit.core.values.payload import (
    MAX_WIDTH,
    Packed,
    PayloadError,
    Shared,
    decode,
    encode,
    encode_stored,
    encode_wide,
)
from clusterkit.core.values.segments import Detached
from clusterkit.core.values.signatures import UNTYPED, LazyCodec, function_signature
from clusterkit.core.values.typed import ValueType
from clusterkit.core.values.wide import Wide
from clusterkit.core.wire.messages import pack_call, without_columns
from tests.integration.values.matrix.forms import shape

COUNT = 200
BERLIN = ZoneInfo("Europe/Berlin")
BUILT = []


class Colour(StrEnum):
    RED = "red"


class State(Enum):
    NEW = 1


@dataclass
class Line:
    sku: str
    cents: int


@dataclass(frozen=True, slots=True)
class Point:
    x: float


@dataclass
class Order:
    lines: list[Line]
    gift: Line | None
    labels: set[str]


@dataclass
class Event:
    at: datetime | None


@dataclass
class Tidy:
    tags: list[str]

    def __post_init__(self):
        self.tags.append("seen")
        BUILT.append(self)


@dataclass
class Tree:
    children: list[Tree] = field(default_factory=list)


@dataclass
class Loose:
    count: int = None
    line: Line = None
    note: str | None = None


@dataclass
class Empty:
    pass


@message(name="columns.Note")
@dataclass
class Note:
    id: int
    tags: list[str]
    pair: tuple[int, Colour] = (1, Colour.RED)
    price: Decimal = Decimal(1)
    mode: Literal["a", "b"] = "a"


@message
@dataclass
class UrgentNote(Note):
    pass


@message(name="columns.Ping")
@dataclass
class Ping:
    pass


class Model(BaseModel):
    id: int
    name: str = "unset"


class Shouting(Model):
    @field_validator("name")
    @classmethod
    def shout(cls, name):
        return f"{name}!"


class Open(Model):
    model_config = ConfigDict(extra="allow")


class Private(BaseModel):
    secret: str = Field(exclude=True)


class Options(TypedDict):
    price: Decimal
    note: NotRequired[str]


class Pair(NamedTuple):
    id: int
    line: Line


def result(annotation):
    return LazyCodec(lambda: codec_of(annotation), is_result=True)


def many(make, count=COUNT):
    return [make(number) for number in range(count)]


def line(number):
    return Line(f"sku {number}", number)


def tree(depth, width=3):
    return Tree([tree(depth - 1, width) for _ in range(width if depth else 0)])


def plain_bytes(value, codec):
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(payload, "Packing", None)
        return encode(value, "value", codec)


REGULAR = {
    "dataclasses": (list[Line], many(line)),
    "slots": (tuple[Point, ...], tuple(many(Point))),
    "nested": (list[Order], many(lambda n: Order(many(line, n % 3), line(n) if n % 2 else None, {f"{n}"}))),
    "union": (list[Line | Point | int], many(lambda n: [line(n), Point(n), n][n % 3])),
    "messages": (list[Note], many(lambda n: Note(n, ["a"] if n % 2 else []))),
    "messages without a type": (
        list[Any],
        many(lambda n: {"note": Note(n, []), "at": datetime(2026, 1, 1, tzinfo=UTC)}),
    ),
    "subclasses of a message": (list[Note], many(lambda n: (UrgentNote if n % 2 else Note)(n, []))),
    "clocks": (list[VectorClock], many(lambda n: VectorClock().increment(f"n{n}"))),
    "models": (list[Model], many(lambda n: Model(id=n))),
    "validators": (list[Shouting], many(lambda n: Shouting(id=n, name="a"))),
    "post_init": (list[Tidy], many(lambda n: Tidy([f"{n}"]))),
    "typed dicts": (list[Options], many(lambda n: {"price": Decimal(n)} | ({"note": "a"} if n % 2 else {}))),
    "named tuples": (list[Pair], many(lambda n: Pair(n, line(n)))),
    "pairs": (list[tuple[int, Decimal]], many(lambda n: (n, Decimal(n)))),
    "int keys": (list[dict[int, float]], many(lambda n: dict.fromkeys(range(n % 3), 1.5))),
    "tuple keys": (dict[tuple[int, int], date], {(n, n): date(2026, 1, 1) for n in range(COUNT)}),
    "ordered": (OrderedDict[str, UUID], OrderedDict((f"{n}", UUID(int=n)) for n in range(COUNT))),
    "enums": (list[tuple[Colour, State]], many(lambda _: (Colour.RED, State.NEW))),
    "zones": (
        list[Event],
        many(lambda n: Event([None, datetime(2026, 10, 25, 2, tzinfo=BERLIN, fold=n % 2)][n % 5 > 0])),
    ),
    "bare zones": (list[datetime], many(lambda n: datetime(2026, 1, 1, tzinfo=BERLIN) + timedelta(n))),
    "arrays": (list[np.ndarray], many(np.arange, 20)),
    "None by default": (list[Loose], many(lambda n: Loose(n, line(n)) if n % 2 else Loose())),
    "tree": (Tree, tree(5)),
}
ONE_BY_ONE = {
    "no fields": (list[Empty], many(lambda _: Empty())),
    "empty messages": (list[Ping], many(lambda _: Ping())),
    "extra values": (list[Open], many(lambda n: Open(id=n, **{f"extra{n % 2}": 1}))),
    "excluded": (list[Private], many(lambda _: Private(secret="a"))),
    "naive and zoned": (list[Event], many(lambda n: Event(datetime(2026, 1, 1, tzinfo=BERLIN if n else None)))),
    "enum keys": (list[dict[Colour, Decimal]], many(lambda n: {Colour.RED: Decimal(n)})),
    "two kinds of list": (list[list[Line] | list[Point]], many(lambda n: [line(n)] if n % 2 else [Point(n)])),
    "two kinds of dict": (list[dict[str, Line] | Options], many(lambda n: {"a": line(n)})),
    "deep": (list[Tree], many(lambda _: tree(20, 1), 20)),
}


@pytest.mark.parametrize("name", REGULAR)
@pytest.mark.parametrize("in_columns", [False, True])
def test_an_ordinary_value_needs_no_step_of_the_plain_path(name, in_columns, monkeypatch):
    annotation, value = REGULAR[name]
    expected = plain_bytes(value, result(annotation))
    monkeypatch.setattr(payload, "_convert", None)
    monkeypatch.setattr(payload, "_converted", None)

    packed = encode(value, "value", result(annotation), in_columns=in_columns)
    assert as_rows(packed) == expected
    for codec in result(annotation), ValueType(annotation):
        assert shape(decode(packed, "value", codec)) == shape(value)


@pytest.mark.parametrize("name", ONE_BY_ONE)
def test_an_unusual_value_arrives_too(name):
    annotation, value = ONE_BY_ONE[name]
    packed = encode(value, "value", result(annotation), in_columns=True)
    assert as_rows(packed) == plain_bytes(value, result(annotation))
    assert shape(decode(packed, "value", result(annotation))) == shape(value)


def test_arguments_take_the_shortcut(monkeypatch):
    def handler(count: int, lines: list[Line], *, more: list[Line]): ...

    signature = function_signature(handler)
    monkeypatch.setattr(payload, "_converted", None)
    args = encode((1, many(line)), "args", signature.arguments, in_columns=True)
    kwargs = encode({"more": many(line)}, "kwargs", signature.named, in_columns=True)
    assert is_in_columns(args)
    assert decode(args, "args", signature.arguments) == [1, many(line)]
    assert decode(kwargs, "kwargs", signature.named) == {"more": many(line)}


def test_a_model_keeps_its_unset_fields():
    codec = result(list[Model])
    sent = many(lambda n: Model(id=n) if n % 2 else Model(id=n, name="set"))
    got = decode(encode(sent, "value", codec, in_columns=True), "value", codec)
    assert [model.model_fields_set for model in got] == [model.model_fields_set for model in sent]


def test_the_form_on_the_wire():
    packed = encode(many(lambda n: Note(n, []), 16), in_columns=True)
    assert packed[:1] == b"\xc1"
    [lengths, notes] = msgpack.unpackb(packed[1:])["lists"]
    [head, fields] = notes["tags"]
    assert (lengths, head) == ([16], [1, "columns.Note"])
    assert fields["fields"][:3] == [["id", "tags", "pair", "price", "mode"], [*range(16)], [[]] * 16]
    assert fields["fields"][4] == {"tags": [[2, "Decimal"], ["1"] * 16]}


def test_only_a_reader_that_takes_columns_gets_them():
    codec, value = result(list[Line]), many(line)
    columns, rows = encode(value, "value", codec, in_columns=True), plain_bytes(value, codec)
    assert len(columns) < len(rows) / 3
    assert encode(value, "value", codec) == encode_stored(value, "value", codec) == rows
    assert ValueType(list[Line]).pack_stored(value, 1 << 20) == rows
    assert encode(Packed(columns)) == rows
    assert encode(Packed(columns), in_columns=True) == columns


def test_shared_arguments_are_packed_once_for_each_kind_of_reader():
    codec, shared = result(list[Line]), Shared(many(line))
    columns, rows = (encode(shared, "value", codec, in_columns=flag) for flag in (True, False))
    shared.value.clear()
    assert encode(shared, "value", codec, in_columns=True) is columns
    assert encode(shared, "value", codec) is rows
    assert as_rows(columns) == rows != columns


def test_a_queued_message_can_lose_its_columns():
    codec = result(list[Line])
    columns, rows = (encode(many(line), "value", codec, in_columns=flag) for flag in (True, False))
    assert without_columns(pack_call(1, "desk", "keep", 5, columns, columns)) == pack_call(
        1, "desk", "keep", 5, rows, rows
    )
    for args in encode([1]), encode([MARK]):
        assert without_columns(body := pack_call(1, "desk", "keep", 5, args, None)) is body


def test_the_limits_count_the_size_as_rows():
    codec, value = result(list[Line]), many(line)
    size = len(plain_bytes(value, codec))
    assert len(encode(value, "value", codec, maximum=size - 1, in_columns=True)) == size
    detached = encode(value, "value", codec, limit=size - 1, in_columns=True)
    assert type(detached) is Detached
    assert decode(*detached.segments, "value", codec) == value
    assert is_in_columns(encode(value, "value", codec, limit=2 * size, maximum=2 * size, in_columns=True))


def test_a_column_is_never_wider_than_a_list_may_be():
    codec, value = result(list[list[Point]]), [[Point(1.5)] * 400] * 200
    packed = encode(value, "value", codec, in_columns=True)
    assert not is_in_columns(packed)
    assert decode(packed, "value", codec) == value


def test_a_wide_list_of_objects_travels_in_columns_between_members():
    codec, value = result(list[Point]), [Point(1.5)] * (MAX_WIDTH + 1)
    packed = encode_wide(value, "value", codec)
    assert type(packed) is Wide
    assert is_in_columns(packed)
    assert decode(packed, "value", codec) == value
    assert decode(packed, "value", UNTYPED.result) == [{"x": 1.5}] * len(value)
    with pytest.raises(PayloadError, match="exceeds max_array_len"):
        decode(bytes(packed), "value", codec)
    with pytest.raises(UnsupportedPayload, match=f"value: {len(value)} elements"):
        encode(value, "value", codec, in_columns=True)


@pytest.mark.parametrize("size", [10, 100_000])
def test_a_registered_class_is_packed_only_once(size):
    class Upload(BytesIO):
        pass

    class Photo(Upload):
        pass

    register_type(Upload, pack=Upload.read, unpack=Upload)
    codec = result(list[tuple[Line, Upload]])
    packed = encode(many(lambda n: (line(n), Photo(b"x" * size)), 20), "value", codec, in_columns=True)
    assert [upload.read() for _, upload in decode(packed, "value", codec)] == [b"x" * size] * 20


def test_a_reader_without_the_class_gets_dicts_from_columns(monkeypatch):
    packed = encode(many(lambda n: Order([line(n)], None, {"a"})), "value", result(list[Order]), in_columns=True)
    monkeypatch.setattr(payload, "as_rows", None)
    expected = many(lambda n: {"lines": [{"sku": f"sku {n}", "cents": n}], "gift": None, "labels": ["a"]})
    assert decode(packed, "value", UNTYPED.result) == expected


def test_long_bytes_beside_objects_are_not_copied():
    blob = bytes(2 << 20)
    packed = encode((many(line), blob), "value", result(tuple[list[Line], bytes]), limit=1 << 20, in_columns=True)
    assert any(segment is blob for segment in packed.segments)


@pytest.mark.parametrize("wrap", [lambda part: Tree([part] * 20), lambda part: Tree([Tree([part]), Tree([part])])])
def test_a_value_that_repeats_its_parts_is_refused_without_being_walked(wrap):
    value = Tree()
    for _ in range(8 if len(wrap(value).children) > 2 else 28):
        value = wrap(value)
    with pytest.raises((MessageTooLarge, UnsupportedPayload)):
        encode([value] * 20, "value", result(list[Tree]), maximum=1 << 20)


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        (Line("a", 1 << 70), r"value\[200\].*cents.*: the int has 71 bits"),
        (Line("a", Decimal(1)), r"value\[200\].cents: decimal.Decimal cannot be sent"),
        (Point(1), r"value\[200\]: .*Point cannot be sent"),
        (Note("one", []), r"value\[200\].id: expected int, got str"),
        (Note(1, [2]), r"value\[200\].tags\[0\]: expected str, got int"),
        (Note(1, [], mode="c"), r"value\[200\].mode: expected Literal"),
        ({1: 2}, r"value\[200\]: the key 1"),
    ],
)
def test_the_sender_names_the_wrong_element(wrong, text):
    with pytest.raises(UnsupportedPayload, match=text):
        encode([*many(line), wrong], "value", result(list[Line]), in_columns=True)


@pytest.mark.parametrize(
    ("annotation", "good", "wrong"),
    [
        (list[float], 1.5, "text"),
        (list[int], 1, True),
        (list[Literal["abc"]], "abc", "abd"),
        (list[tuple[int, int]], [1, 2], [1, 2, 3]),
        (list[Options], {"price": Decimal(1)}, {"note": "a"}),
        (list[Line], line(1), Line("a", "1")),
        (list[set[int]], {1}, {"a"}),
        (list[dict[str, int]], {"a": 1}, {"a": None}),
    ],
)
def test_a_typed_reader_refuses_one_wrong_element(annotation, good, wrong):
    packed = encode([good] * 1000 + [wrong], "value", result(annotation))
    with pytest.raises(PayloadError, match=r"\[1000\]"):
        decode(packed, "value", ValueType(annotation))


def test_a_typed_reader_refuses_a_message_of_another_class():
    with pytest.raises(PayloadError, match="does not have the annotated type"):
        decode(encode([Ping(), *many(lambda n: Note(n, []))]), "value", ValueType(list[Note]))
    with pytest.raises(PayloadError, match="does not have the annotated type"):
        decode(encode(many(lambda n: Note(n, []))), "value", ValueType(list[Ping]))


def test_a_changed_class_is_read_from_columns_and_builds_each_object_once():
    older = make_dataclass("Line", [("sku", str)], module=__name__)
    newer = make_dataclass("Line", [("sku", str), ("cents", int, 7)], module=__name__)
    value = many(lambda n: (Tidy([]), older(f"{n}")))
    packed = encode(value, "value", result(list[tuple[Tidy, older]]), in_columns=True)
    BUILT.clear()
    got = decode(packed, "value", result(list[tuple[Tidy, newer]]))
    assert got == [(tidy, newer(one.sku, 7)) for tidy, one in value]
    assert len(BUILT) == COUNT


def test_a_moved_class_is_read_from_columns():
    former = make_dataclass("Line", [("sku", str), ("cents", int)], module="former_module")
    packed = encode(many(lambda n: former(f"sku {n}", n)), "value", result(list[former]), in_columns=True)
    assert decode(packed, "value", result(list[Line])) == many(line)


@pytest.mark.parametrize(
    "sent",
    [
        {"lists": [[3], [1, 2]]},
        {"lists": [[1, 1], [1, 2]]},
        {"dicts": [[1], ["a"], []]},
        {"places": [None, [1], []]},
        {"groups": [[0, 0], [1]]},
        {"groups": [[0], [1], [2]]},
        {"tags": [[1, "columns.Note"], {"fields": [["id"], [1], [2]]}]},
        {"circles": [[1], [1]]},
        "text",
    ],
)
def test_damaged_columns_are_refused(sent):
    damaged = MARK + msgpack.packb(sent)
    assert as_rows(damaged) == damaged
    with pytest.raises(PayloadError, match="invalid columns"):
        decode(damaged)


@pytest.mark.parametrize("inside", [{b"key": 1}, msgpack.unpackb(b"\x91" * 70 + b"\x01")])
def test_a_long_list_has_the_limits_of_a_short_one(inside):
    for sent in msgpack.packb([inside] * COUNT), MARK + msgpack.packb({"lists": [[COUNT], [inside] * COUNT]}):
        with pytest.raises(PayloadError, match="not a str|nested deeper"):
            decode(sent)


def read_both_ways(packed, codec):
    """Return the result or the error of the plain path, after comparing it with that of the shortcut."""

    def read():
        try:
            return shape(decode(packed, "value", codec))
        except PayloadError as error:
            return str(error)

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(payload, "Unpacking", None)
        expected = read()
    assert read() == expected
    return expected


def version(name, *fields, is_message=False, **namespace):
    made = make_dataclass(name, fields, module=__name__, namespace=namespace)
    return message(made) if is_message else made


def test_a_union_of_two_sequences_gives_each_value_its_own_class():
    annotation = list[list[Point | int] | tuple[Line, ...] | tuple[()]]
    assert "tuple(Line" in read_both_ways(encode([(line(1),)] * COUNT, "value", result(annotation)), result(annotation))
    annotation = list[tuple[int, ...] | list[int | str]]
    assert "tuple" not in read_both_ways(encode([[1, "a"]] * COUNT), result(annotation))
    annotation = list[list[Literal[1000]] | tuple[int, ...]]
    assert "tuple" in read_both_ways(encode([[1001]] * COUNT), result(annotation))


def test_a_hook_fills_in_a_field_that_a_nested_object_lacks():
    def fill(self):
        self.inner.count = 5

    older, newer = (
        version("Inner", ("id", int)),
        version("Inner", ("id", int), ("count", int, field(default_factory=int))),
    )
    writer, reader = version("Outer", ("inner", older)), version("Outer", ("inner", newer), __post_init__=fill)
    packed = encode(many(lambda n: writer(older(n))), "value", result(list[writer]))
    assert "'count':5" in read_both_ways(packed, result(list[reader]))
    assert "'count':0" in read_both_ways(encode(many(older), "value", result(list[older])), result(list[newer]))


@pytest.mark.parametrize(
    ("sent", "value", "read", "expected"),
    [
        (str, "red", Literal["a"] | Colour, "Colour.RED"),
        (dict[int, int], {1: 2}, dict[str | Any, int], "which no annotation names"),
        (set[int], {1}, frozenset[int], "frozenset"),
    ],
)
def test_the_fields_of_a_changed_message_follow_its_checks(sent, value, read, expected):
    packed = encode([version("Changed", ("part", sent), is_message=True)(value)] * COUNT)
    version("Changed", ("part", read), is_message=True)
    assert expected in read_both_ways(packed, None)


def test_a_hook_may_replace_a_none_that_the_annotation_does_not_name():
    def fill(self):
        self.count = 5

    plain, filling = (version("Filled", ("count", int, None), **hooks) for hooks in ({}, {"__post_init__": fill}))
    packed = encode([plain()] * COUNT, "value", result(list[plain]))
    assert "'count':5" in read_both_ways(packed, result(list[filling]))


def test_a_datetime_in_utc_keeps_its_fold():
    codec, value = result(list[Event]), [Event(datetime(2026, 1, 1, tzinfo=UTC, fold=1))] * COUNT
    assert encode(value, "value", codec) == plain_bytes(value, codec)
    assert decode(encode(value, "value", codec, in_columns=True), "value", codec)[0].at.fold == 1


@pytest.mark.parametrize("annotation", [Any, list[tuple[Any, ...]]])
def test_a_long_list_may_be_exactly_as_deep_as_a_short_one(annotation):
    def nested(levels):
        return [msgpack.unpackb(b"\x91" * (levels - 1) + b"\x01")] * COUNT

    assert len(decode(encode(nested(64), "value", result(annotation)), "value", result(annotation))) == COUNT
    with pytest.raises(UnsupportedPayload, match="nested deeper"):
        encode(nested(65), "value", result(annotation))
    with pytest.raises(PayloadError, match="nested deeper"):
        decode(msgpack.packb(nested(65)), "value", result(annotation))
