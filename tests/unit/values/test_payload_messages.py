"""Objects of marked classes in payloads: they arrive built and checked, or are refused with the path of the bad part."""

from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any

import msgpack
import pytest

from clusterkit.core.kernel.exceptions import pack_exception, unpack_exception
from clusterkit.core.values.message_types import message
from clusterkit.core.values.payload import (
    MAX_DEPTH,
    PayloadError,
    decode,
    decode_plain,
    decode_without_messages,
    encode,
)
from clusterkit.errors import UnsupportedPayload


class Size(StrEnum):
    SMALL = "s"
    LARGE = "l"


@message(name="test.Line")
@dataclass
class Line:
    sku: str
    cents: int
    size: Size = Size.SMALL


@message(name="test.Order")
@dataclass(frozen=True)
class Order:
    lines: tuple[Line, ...]
    at: datetime | None = None
    notes: dict[str, list[str]] = field(default_factory=dict)
    weight: float = 0.0
    span: tuple[int, str] = (0, "")


@message(name="test.Box")
@dataclass
class Box:
    content: Any


@message(name="test.Positive")
@dataclass
class Positive:
    cents: int

    def __post_init__(self) -> None:
        if self.cents < 0:
            raise ValueError("less than nothing")


class BelowLine(Line):
    """Not marked itself."""


@dataclass
class Unmarked:
    x: int


ORDER = Order(
    (Line("apple", 120), Line("pear", 2**63, Size.LARGE)),
    at=datetime(2026, 1, 1, tzinfo=UTC),
    notes={"a": ["x", "y"], "b": []},
    weight=2,
    span=(1, "day"),
)


def ext(name: Any, fields: Any) -> msgpack.ExtType:
    """A message as a stranger might pack it."""
    return msgpack.ExtType(1, msgpack.packb([name, fields]))


def packed(value: Any) -> bytes:
    return bytes(msgpack.packb(value))


def boxed(depth: int, inner: Any = None) -> Any:
    for _ in range(depth):
        inner = Box(inner)
    return inner


@pytest.mark.parametrize(
    "value",
    [
        ORDER,
        [ORDER],
        {"order": ORDER},
        [[1, Line("a", 1)], {"k": [Line("b", 2)]}, datetime(2026, 1, 1, tzinfo=UTC)],
        Box(Box([Line("a", 1), {"k": Positive(1)}])),
        boxed(MAX_DEPTH),
        [Line("x" * 70_000, 1), list(range(200))],
    ],
)
def test_an_object_arrives_as_it_was_sent(value: Any) -> None:
    assert decode(encode(value)) == value


def test_containers_and_members_arrive_as_annotated() -> None:
    [order] = decode(encode([Order([Line("a", 1, Size.LARGE)], span=[1, "x"])]))  # type: ignore[arg-type]
    assert order == Order((Line("a", 1, Size.LARGE),), span=(1, "x"))
    assert order.lines[0].size is Size.LARGE


def test_message_is_packed_as_an_extension_with_its_name_and_fields() -> None:
    fields = {"sku": "a", "cents": 1, "size": "s"}
    assert encode([Line("a", 1)]) == packed([ext("test.Line", fields)])
    assert decode(packed([ext("test.Line", fields)])) == [Line("a", 1)]


# -- the sender

UNSENT: list[tuple[Any, str, str]] = [
    (Order((Line("a", 1), Line("b", "2"))), "args[0].lines[1].cents", "expected int, got str"),  # type: ignore[arg-type]
    (Order(lines=Line("a", 1)), "args[0].lines", "expected tuple[Line, ...], got Line"),  # type: ignore[arg-type]
    (Order((), notes={"k": [1]}), "args[0].notes['k'][0]", "expected str, got int"),  # type: ignore[list-item]
    (Order((), notes={1: []}), "args[0].notes", "the key 1 is of type int; keys must be str"),  # type: ignore[dict-item]
    (Order(({1},)), "args[0].lines[0]", "builtins.set cannot be sent"),  # type: ignore[arg-type]
    (Box(datetime(2026, 1, 1)), "args[0].content", "no time zone"),  # noqa: DTZ001
    (Line("a", 2**64), "args[0].cents", "the int has 65 bits"),
    ({"k": Box([Line("\ud800", 1)])}, "args[0]['k'].content[0].sku", "lone surrogate"),
    (Box(object()), "args[0].content", "builtins.object cannot be sent"),
    (Box(Unmarked(1)), "args[0].content", "mark the class with @message"),
    (BelowLine("a", 1), "args[0]", "BelowLine cannot be sent"),
    (object.__new__(Line), "args[0].sku", "cannot be read: AttributeError"),
    (boxed(MAX_DEPTH), "args[0]" + ".content" * (MAX_DEPTH - 1), "nested deeper than 64"),
    (boxed(MAX_DEPTH - 1, []), "args[0]" + ".content" * (MAX_DEPTH - 1), "nested deeper than 64"),
]


def test_a_coroutine_is_answered_with_the_missing_await():
    async def load(): ...

    with closing(load()) as forgotten, pytest.raises(UnsupportedPayload, match="`await`") as caught:
        encode([forgotten])
    assert "@message" not in str(caught.value)


@pytest.mark.parametrize(("value", "path", "says"), UNSENT)
def test_sender_rejects_an_invalid_message_with_its_path(value: Any, path: str, says: str) -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode([value])
    assert caught.value.path == path
    assert str(caught.value).startswith(f"{path}: ")
    assert says in str(caught.value)


def test_self_containing_message_is_rejected_as_too_deep() -> None:
    endless = Box(None)
    endless.content = [endless]
    with pytest.raises(UnsupportedPayload, match="nested deeper"):
        encode(endless)


class Fickle(dict[str, Any]):
    """Returns a different value from the first call of ``items`` than from later calls."""

    def __init__(self, then: Any) -> None:
        super().__init__(k=0)
        self.then = then
        self.first = True

    def items(self) -> Any:
        first, self.first = self.first, False
        return [("k", self.then if first else 0)]


@pytest.mark.parametrize("then", [object(), object.__new__(Line)], ids=["no form", "unreadable"])
def test_value_that_becomes_invalid_during_packing_is_rejected(then: Any) -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode([Fickle(then)])
    assert caught.value.path == "args"
    assert decode(encode([Line("a", 1)])) == [Line("a", 1)]


class Shy:
    """A field that gives these values, then none."""

    def __init__(self, values: list[Any]) -> None:
        self.values = values

    def __get__(self, owner: object, kind: type) -> Any:
        return self.values.pop(0)


def test_field_that_becomes_unreadable_is_rejected_with_its_path(monkeypatch: pytest.MonkeyPatch) -> None:
    value = object.__new__(Box)
    monkeypatch.setattr(Box, "content", Shy([1, 2**64]), raising=False)
    with pytest.raises(UnsupportedPayload, match=r"args\[0\].content: cannot be read: IndexError"):
        encode([value])


# -- the receiver


def order_with(line: Any) -> msgpack.ExtType:
    return ext("test.Order", {"lines": [ext("test.Line", {"sku": "a", "cents": 1}), line]})


REFUSED: dict[str, tuple[Any, str, str]] = {
    "an unknown name": (ext("os.system", {}), "args[0]", "unknown message type 'os.system'"),
    "an unknown name inside": (order_with(ext("gone", {})), "args[0].lines[1]", "unknown message type 'gone'"),
    "a bad field": (order_with(ext("test.Line", {"sku": "a", "cents": "1"})), "args[0].lines[1].cents", "got str"),
    "a missing field": (order_with(ext("test.Line", {"sku": "a"})), "args[0].lines[1]", "lacks its field 'cents'"),
    "an unknown field": (ext("test.Box", {"content": 1, "lid": 2}), "args[0]", "has no field 'lid' on this node"),
    "a long unknown field": (ext("test.Box", {"x" * 999: 2}), "args[0]", f"no field '{'x' * 59}...' on this node"),
    "a field that is no str": (ext("test.Box", {b"lid": 2}), "args[0]", "expected [name, map of fields by name]"),
    "another message": (order_with(ext("test.Box", {"content": 1})), "args[0].lines[1]", "expected Line, got Box"),
    "no message": (order_with({"sku": "a", "cents": 1}), "args[0].lines[1]", "expected Line, got dict"),
    "too few elements": (ext("test.Order", {"lines": [], "span": [1]}), "args[0].span", "got 1 elements"),
    "no member": (ext("test.Line", {"sku": "a", "cents": 1, "size": "xl"}), "args[0].size", "got 'xl'"),
    "an object that refuses": (
        {"k": [ext("test.Positive", {"cents": -1})]},
        "args[0]['k'][0]",
        "refused the fields: ValueError: less than nothing",
    ),
    "no bytes": (msgpack.ExtType(1, b""), "args[0]", "ValueError"),
    "bytes left over": (msgpack.ExtType(1, packed(["test.Box", {}]) + b"\x00"), "args[0]", "ExtraData"),
    "no array": (msgpack.ExtType(1, packed({})), "args[0]", "expected [name, map of fields by name]"),
    "one element": (msgpack.ExtType(1, packed(["test.Box"])), "args[0]", "expected [name, map of fields by name]"),
    "three elements": (
        msgpack.ExtType(1, packed(["test.Box", {}, 1])),
        "args[0]",
        "expected [name, map of fields by name]",
    ),
    "a name of bytes": (ext(b"test.Box", {"content": 1}), "args[0]", "expected [name, map of fields by name]"),
    "fields in an array": (ext("test.Box", [1]), "args[0]", "expected [name, map of fields by name]"),
    "a message for a name": (ext(ext("test.Box", {}), {}), "args[0]", "expected [name, map of fields by name]"),
    "a message for the fields": (
        ext("test.Box", ext("test.Box", {})),
        "args[0]",
        "expected [name, map of fields by name]",
    ),
    "an int key": (ext("test.Box", {"content": [{1: 2}]}), "args[0]", "int is not allowed for map key"),
    "a key of bytes": (ext("test.Box", {"content": [{b"k": 2}]}), "args[0].content[0]", "a map key is not a str"),
    "another extension": (ext("test.Box", {"content": msgpack.ExtType(3, b"")}), "args[0]", "extension type 3"),
    "another extension of 0 bytes": (msgpack.ExtType(0, b""), "args", "extension type 0"),
    "65,537 elements": (ext("test.Box", {"content": [0] * 65_537}), "args[0]", "65537"),
    "65,537 fields": (ext("test.Box", dict.fromkeys(map(str, range(65_537)), 0)), "args[0]", "65537"),
    "a bad part of a map": ({"k": {"j": ext("gone", {})}}, "args[0]['k']['j']", "unknown message type"),
    "a bad part of a long key": ({"k" * 999: ext("gone", {})}, f"args[0]['{'k' * 59}...']", "unknown message type"),
}


@pytest.mark.parametrize(("value", "path", "says"), REFUSED.values(), ids=REFUSED)
def test_the_receiver_refuses_with_the_path(value: Any, path: str, says: str) -> None:
    with pytest.raises(PayloadError) as caught:
        decode(packed([value]))
    assert caught.value.path == path
    assert str(caught.value).startswith(f"{path}: ")
    assert says in str(caught.value)


def test_the_root_of_the_path_is_named_by_the_caller() -> None:
    with pytest.raises(PayloadError, match=r"reply.content.cents: expected int"):
        decode(packed(ext("test.Box", {"content": ext("test.Positive", {"cents": "x"})})), "reply")
    with pytest.raises(PayloadError, match="reply: ValueError"):
        decode(b"", "reply")


def test_message_as_a_map_key_is_rejected() -> None:
    with pytest.raises(PayloadError):
        decode(b"\x81\xc7\x01\x01\xc0\x01")


def test_older_receiver_accepts_an_unknown_field_that_is_none() -> None:
    assert decode(packed(ext("test.Box", {"content": 1, "lid": None}))) == Box(1)


def test_a_receiver_of_the_newer_code_fills_in_defaults() -> None:
    assert decode(packed(ext("test.Order", {"lines": []}))) == Order(())


def test_unknown_message_type_triggers_no_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("builtins.__import__", None)
    with pytest.raises(PayloadError, match="unknown message type"):
        decode(packed(ext("this.This", {})))


def raw_boxes(depth: int, inner: bytes = b"\xc0", name: bytes = b"\xa8test.Box") -> bytes:
    """Messages in each other, packed by hand, as deep as one likes."""
    head = b"\x92" + name + b"\x81\xa7content"
    for _ in range(depth):
        size = len(head) + len(inner)
        inner = b"\xc9" + size.to_bytes(4, "big") + b"\x01" + head + inner
    return inner


@pytest.mark.parametrize(
    "bomb",
    [
        raw_boxes(2_000),
        raw_boxes(200, packed(bytes(1 << 20))),
        raw_boxes(63, packed([[0] * 1000] * 65)),
        raw_boxes(5_000, name=b"\xa4gone"),
    ],
    ids=["many", "large", "lists inside", "unknown"],
)
def test_deeply_nested_messages_are_rejected_at_the_depth_limit(bomb: bytes) -> None:
    with pytest.raises(PayloadError) as caught:
        decode(bomb)
    assert caught.value.path.count(".content") <= MAX_DEPTH


def test_messages_can_be_nested_64_levels_deep() -> None:
    assert decode(raw_boxes(64)) == boxed(64)
    with pytest.raises(PayloadError, match="nested deeper than 64"):
        decode(raw_boxes(65))
    with pytest.raises(PayloadError, match="nested deeper than 64"):
        decode(raw_boxes(64, b"\x90"))


# -- decoding without the message classes


def test_a_payload_can_be_read_without_its_messages() -> None:
    value = [1, ext("gone", {}), {"k": ext("test.Box", {"content": 1}), "l": [2]}]
    assert decode_without_messages(packed(value)) == [1, None, {"k": None, "l": [2]}]
    for bad in (b"", packed(msgpack.ExtType(3, b"")), packed([{b"k": 1}])):
        with pytest.raises(PayloadError):
            decode_without_messages(bad)


def test_decode_plain_turns_messages_and_tagged_values_into_plain_data() -> None:
    assert decode_plain(packed(msgpack.ExtType(2, packed(["map", [[1], ["s"]]])))) == {"1": "s"}
    value = [1, ext("gone", {"box": ext("test.Box", {"content": 1})}), {"l": [2]}]
    assert decode_plain(packed(value)) == [1, {"box": {"content": 1}}, {"l": [2]}]
    for bad in (b"", packed(msgpack.ExtType(3, b"")), packed(msgpack.ExtType(1, b"\xc0"))):
        with pytest.raises(PayloadError):
            decode_plain(bad)


def test_exception_keeps_valid_messages_and_omits_invalid_messages() -> None:
    error = LookupError("sold out", Line("a", 1))
    error.boxed = Box(object())  # type: ignore[attr-defined]
    rebuilt = unpack_exception(pack_exception(error))
    assert type(rebuilt) is LookupError
    assert rebuilt.args == ("sold out", Line("a", 1))
    assert not hasattr(rebuilt, "boxed")
