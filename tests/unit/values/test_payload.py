"""Supported values survive encoding. The sender rejects any other value and gives its path."""

import os
import subprocess
import sys
from collections import OrderedDict, namedtuple
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import IntEnum
from typing import Any

import msgpack
import pytest
from freezegun.api import datetime_to_fakedatetime

from clusterkit import message
from clusterkit.core.values.payload import MAX_DEPTH, MAX_WIDTH, Packed, PayloadError, decode, encode, is_far_too_large
from clusterkit.core.values.payload_checks import blame
from clusterkit.errors import MessageTooLarge, UnsupportedPayload

Point = namedtuple("Point", "x y")  # noqa: PYI024 - the plain one, as users have it


class Colour(IntEnum):
    RED = 1


class Text(str):
    __slots__ = ()


def nested(depth: int, make: Callable[[Any], Any] = lambda inner: [inner]) -> Any:
    """``depth`` containers in one another."""
    value: Any = make(0)
    for _ in range(depth - 1):
        value = make(value)
    return value


@pytest.mark.parametrize(
    ("value", "arrives"),
    [
        (None, None),
        (True, True),
        (2**64 - 1, 2**64 - 1),
        (-(2**63), -(2**63)),
        (1.5, 1.5),
        ("ö", "ö"),
        (b"\xff", b"\xff"),
        ((), []),
        ([1, ("two", [3.0])], [1, ["two", [3.0]]]),
        ({"a": {"b": (1,)}}, {"a": {"b": [1]}}),
        (bytearray(b"x"), b"x"),
        (memoryview(b"x"), b"x"),
        (Point(1, 2), [1, 2]),
        (OrderedDict(a=1), {"a": 1}),
        ([Colour.RED, Text("t")], [1, "t"]),
        ({Text("t"): 1}, {"t": 1}),
        (datetime(1969, 12, 31, 23, 59, 59, 5, tzinfo=UTC), datetime(1969, 12, 31, 23, 59, 59, 5, tzinfo=UTC)),
        ([datetime(2026, 1, 1, 1, tzinfo=timezone(timedelta(hours=1)))], [datetime(2026, 1, 1, tzinfo=UTC)]),
        ([0] * MAX_WIDTH, [0] * MAX_WIDTH),
    ],
)
def test_supported_value_survives_a_round_trip(value: Any, arrives: Any) -> None:
    assert decode(encode(value)) == arrives


TIMES_IN_PURE_PYTHON = """
from datetime import UTC, datetime
from clusterkit.core.values.payload import decode, encode

for time in datetime(1969, 12, 31, 23, 59, 59, 5), datetime(3000, 1, 1, 0, 0, 0, 999_999), datetime.min, datetime.max:
    assert decode(encode([time.replace(tzinfo=UTC)])) == [time.replace(tzinfo=UTC)], time
"""


def test_times_are_exact_with_msgpack_in_pure_python() -> None:
    """A second subinterpreter gets that form of msgpack. Before 1.2.2, it moved such times by a second."""
    environment = os.environ | {"MSGPACK_PUREPYTHON": "1"}
    subprocess.run([sys.executable, "-c", TIMES_IN_PURE_PYTHON], env=environment, check=True, timeout=60)


@pytest.mark.parametrize("make", [lambda inner: [inner], lambda inner: (inner,), lambda inner: {"k": inner}])
def test_nesting_is_limited_to_64_containers(make: Callable[[Any], Any]) -> None:
    assert decode(encode(nested(MAX_DEPTH, make)))
    with pytest.raises(UnsupportedPayload, match="nested deeper than 64"):
        encode(nested(MAX_DEPTH + 1, make))


REFUSED: list[tuple[Any, str, str]] = [
    ({1: "x"}, "args", "the key 1 is of type int; keys must be str"),
    ([{(1, 2): 3}], "args[0]", "the key (1, 2) is of type tuple"),
    ({"a": {b"k": 1}}, "args['a']", "of type bytes"),
    ([0] * (MAX_WIDTH + 1), "args", "65537 elements; the maximum is 65536"),
    (["x", [0] * (MAX_WIDTH + 1)], "args[1]", "65537 elements"),
    ({"a": dict.fromkeys(map(str, range(MAX_WIDTH + 1)))}, "args['a']", "65537 elements"),
    (2**64, "args", "the int has 65 bits; the maximum is 64"),
    ([1, -(2**63) - 1], "args[1]", "the int has 65 bits"),
    ({"a": [2**99]}, "args['a'][0]", "the int has 100 bits"),
    ("\ud800", "args", "lone surrogate"),
    (["ok", "\udfff"], "args[1]", "lone surrogate"),
    ({"\ud800": 1}, "args['\\ud800']", "lone surrogate"),
    ([[1], {"k": 2}, [2**64]], "args[2][0]", "the int has 65 bits"),
    ({"a": ({"b": "\ud800"},)}, "args['a'][0]['b']", "lone surrogate"),
    (datetime(2026, 1, 1), "args", "has no time zone"),  # noqa: DTZ001 - intentional
    ({"at": [datetime(2026, 1, 1)]}, "args['at'][0]", "has no time zone"),  # noqa: DTZ001
    ({1, 2}, "args", "builtins.set cannot be sent"),
    ([frozenset()], "args[0]", "builtins.frozenset"),
    (object(), "args", "builtins.object"),
    ([1j], "args[0]", "builtins.complex"),
    ([[Decimal(1)]], "args[0][0]", "decimal.Decimal"),
    (iter([1]), "args", "list_iterator"),
    ([msgpack.Timestamp(1)], "args[0]", "Timestamp"),
]


@pytest.mark.parametrize(("value", "path", "says"), REFUSED)
def test_unsupported_value_is_rejected_with_its_path(value: Any, path: str, says: str) -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode(value)
    assert caught.value.path == path
    assert says in str(caught.value)
    assert caught.value.executed == "no"


def test_the_root_of_the_path_is_named_by_the_caller() -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode([{1}], "reply")
    assert caught.value.path == "reply[0]"


def test_self_containing_list_is_rejected_as_too_deep() -> None:
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(UnsupportedPayload, match="nested deeper"):
        encode(endless)


def test_failed_encode_does_not_affect_the_next_encode() -> None:
    with pytest.raises(UnsupportedPayload):
        encode(["a secret", "\ud800"])
    assert decode(encode([1])) == [1]


class Fickle(dict[str, int]):
    """Returns a different value from the first call of ``items`` than from later calls."""

    def items(self) -> Any:
        first, self.first = getattr(self, "first", True), False
        return [("k", 2**64 if first else 0)]


def test_error_that_cannot_be_located_is_reported_at_the_root_path() -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode(Fickle(k=0))
    assert caught.value.path == "args"


class Nowhere(tzinfo):
    """A time zone that knows no offset."""

    def utcoffset(self, when: datetime | None) -> timedelta | None:
        raise KeyError(when)

    def dst(self, when: datetime | None) -> timedelta | None:
        return None

    def tzname(self, when: datetime | None) -> str | None:
        return None


@pytest.mark.parametrize(
    "value",
    [
        pytest.param(msgpack.ExtType(5, b"x"), id="extension"),
        pytest.param(datetime.min.replace(tzinfo=timezone(timedelta(hours=14))), id="before year 1 in UTC"),
        pytest.param(datetime.max.replace(tzinfo=timezone(-timedelta(hours=14))), id="after year 9999 in UTC"),
        pytest.param(memoryview(b"abcdef")[::2], id="memoryview with gaps"),
        pytest.param(datetime(2026, 1, 1, tzinfo=Nowhere()), id="time zone that raises"),
    ],
)
def test_sender_rejects_values_that_the_receiver_could_not_decode(value: Any) -> None:
    with pytest.raises(UnsupportedPayload) as caught:
        encode([value])
    assert caught.value.path == "args[0]"


# -- the receiver's side


def packed(value: Any) -> bytes:
    return bytes(msgpack.packb(value))


BAD = {
    "nothing": b"",
    "a byte too many": b"\x01\x01",
    "cut short": b"\x92\x01",
    "an unused code": b"\xc1",
    "no UTF-8": b"\xa1\xff",
    "an int key": packed({1: 2}),
    "an extension": packed(msgpack.ExtType(5, b"x")),
    "a timestamp of 3 bytes": b"\xc7\x03\xff\x00\x00\x00",
    "a timestamp out of range": b"\xc7\x0c\xff" + bytes(4) + b"\x7f" + b"\xff" * 7,
    "65,537 elements": packed([0] * (MAX_WIDTH + 1)),
    "65,537 keys": packed(dict.fromkeys(map(str, range(MAX_WIDTH + 1)))),
    "an array larger than its bytes": b"\xdd\xff\xff\xff\xff",
    "65 arrays": packed(nested(65)),
    "65 maps": packed(nested(65, lambda inner: {"k": inner})),
    "5,000 arrays": b"\x91" * 5_000 + b"\x90",
}


@pytest.mark.parametrize("data", BAD.values(), ids=BAD)
def test_malformed_or_oversized_bytes_raise_payload_error(data: bytes) -> None:
    with pytest.raises(PayloadError):
        decode(data)


def test_bytes_map_key_is_rejected() -> None:
    with pytest.raises(PayloadError):
        decode(packed({b"k": 1}))


@pytest.mark.parametrize("value", [["x" * 99], {"k": "x" * 99}, "x" * 99, [[1], {"k": ["x" * 99]}], ["x" * 70_000]])
def test_long_payloads_within_the_limits_are_decoded(value: Any) -> None:
    assert decode(packed(value)) == value


def test_a_packed_payload_is_passed_on_as_it_is():
    assert decode(encode(Packed(encode({"pears": 2})))) == {"pears": 2}


def test_the_datetimes_of_freezegun_are_sent_like_real_ones() -> None:
    moment = datetime(2020, 1, 1, 12, 30, 5, 123_456, tzinfo=UTC)
    assert decode(encode([datetime_to_fakedatetime(moment)])) == [moment]
    with pytest.raises(UnsupportedPayload, match="no time zone"):
        encode(datetime_to_fakedatetime(moment.replace(tzinfo=None)))


LONG = "x" * (3 << 20)


@pytest.mark.parametrize(
    "value",
    [LONG, [LONG], {"a": [LONG.encode()]}, [[LONG, *range(20)]], [bytearray(3 << 20)], [memoryview(bytes(3 << 20))]],
    ids=range(6),
)
def test_a_value_far_above_the_maximum_is_not_packed(value: Any) -> None:
    with pytest.raises(MessageTooLarge, match=r"args: at least 3,145,7\d\d bytes when packed; the maximum is 1,000"):
        encode(value, maximum=1_000)
    assert 3 << 20 <= encode(value, limit=500, maximum=1_000).unpacked < len(encode(value))
    assert encode(value, maximum=5 << 19) == encode(value)


def test_the_text_in_objects_counts_towards_the_maximum() -> None:
    @message
    @dataclass
    class Letter:
        lines: set[str]
        sent: datetime

    with pytest.raises(MessageTooLarge, match=r"at least 3,145,7\d\d bytes"):
        encode({"number": 1, "letter": Letter({LONG}, datetime(2026, 1, 1, tzinfo=UTC))}, maximum=1_000)


def test_a_value_whose_size_cannot_be_read_does_not_count_as_too_large() -> None:
    class Closed(str):
        __slots__ = ()

        def __len__(self) -> int:
            raise SystemExit

    assert not is_far_too_large(Closed())


def test_a_buffer_that_cannot_be_read_is_refused_with_its_path_and_the_reason() -> None:
    (view := memoryview(b"abc")).release()
    with pytest.raises(UnsupportedPayload, match=r"args\[1\]: .*released"):
        blame([1, view], "args")
