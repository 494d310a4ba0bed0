"""Codecs for single values: dates, decimals, UUIDs, paths, enums, numpy numbers and arrays.

Optional classes are recognized by name, so this module need not import them: a program that annotates with ``UUID``
has imported it.
"""

import sys
from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum, Flag
from functools import partial
from numbers import Number
from pathlib import PurePath
from typing import Any

from clusterkit.base.previous_release import has_previous_peer
from clusterkit.base.system.heap import HUGE_FROM, reserve
from clusterkit.core.values.codecs.base import (
    SCALARS,
    SECRET,
    Codec,
    JsonShape,
    Tagged,
    array_parts,
    refuse_tags,
    unfit,
)
from clusterkit.core.values.codecs.zones import EPOCH, NO_ZONE, in_zone, mark_zones, with_zones, zone_text
from clusterkit.core.values.field_checks import Mismatch, shown, summary, unadorned
from clusterkit.core.values.loaded_classes import home_of
from clusterkit.core.values.records import MESSAGE_MARK, SERVING

Convert = Callable[[Any], Any]
AS_LISTS: ContextVar[bool] = ContextVar("clusterkit_as_lists", default=False)
"""Whether arrays without an annotation are only read to be shown. They then become lists, which need no numpy."""

_JSON_SCALARS = (type(None), bool, int, float, str)


class PlainCodec(Codec):
    """None, bool, int, float, str, bytes, datetime, and classes marked with `message`: sent unchanged."""

    def __init__(self, *kinds: type) -> None:
        self.kinds = kinds

    def pack(self, value: Any) -> Any:
        """Turn a numpy number into a Python number, and NaT into None. Only an `int` takes a numpy date."""
        if self.kinds[0] is type(None) and _is_nat(value):
            return None
        is_number = isinstance(value, getattr(sys.modules.get("numpy"), "generic", ()))
        return value.item() if is_number and (self.kinds[0] is int or not is_numpy_time(type(value))) else value

    def matches(self, value: Any) -> bool:
        """Return whether the value has one of this codec's types."""
        return isinstance(value, self.kinds) and (type(value) is not bool or bool in self.kinds)

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:  # noqa: ARG002 - it has no parts
        kind = self.kinds[0]
        if is_lax and kind not in (str, type(None)):
            return ["numeric"] if kind in (int, float) else None
        if self.literals and kind in _JSON_SCALARS:
            return ["one of", [*self.literals]]
        return ["is", [one.__name__ for one in self.kinds]]


class ValueCodec(Codec):
    """Objects that are sent as one plain value, with the functions that convert in both directions."""

    packs = True

    def __init__(self, kind: type, tag: str, pack: Convert, unpack: Convert) -> None:
        self.kind = kind
        self.tag = tag
        self.tagged_class = kind if tag == home_of(kind) else None
        self._pack = pack
        self._unpack = unpack

    def pack(self, value: Any) -> Any:
        """Turn an object into its tagged plain value."""
        if not isinstance(value, self.kind):
            return unless_redefined(value, self.kind)
        try:
            return Tagged(self.tag, self._pack(value))
        except Mismatch:
            raise
        except Exception as error:
            raise Mismatch(f"this {self.kind.__qualname__} cannot be sent: {summary(error)}") from error

    def unpack(self, value: Any) -> Any:
        """Turn the plain value back into the object."""
        if type(value) is not Tagged or value.tag != self.tag:
            return super().unpack(value)
        refuse_tags(value.value)
        try:
            return self._unpack(value.value)
        except Mismatch:
            raise
        except Exception as error:
            raise Mismatch(f"not a valid {self.kind.__qualname__}: {summary(error)}") from error

    def matches(self, value: Any) -> bool:
        """Return whether the value has this tag."""
        return type(value) is Tagged and value.tag == self.tag

    def from_plain(self, value: Any) -> Any:
        """Tag a plain value."""
        is_plain = type(value) in (str, bytes, int, float, list, dict)
        return Tagged(self.tag, value) if is_plain else super().from_plain(value)

    def from_json(self, value: Any) -> Any:
        """Build the object from its text, or a `timedelta` from seconds."""
        if issubclass(self.kind, Enum):
            return _member_from_json(self.kind, value)
        if isinstance(value, self.kind):
            return value
        is_number = type(value) is int or isinstance(value, float)
        if is_number and issubclass(self.kind, Number):
            value = str(value)  # so that 9.9 does not become Decimal("9.9000000000000003...")
        if not (is_number if self.kind is timedelta else type(value) is str):
            raise unfit(value)
        return self.unpack(Tagged(self.tag, value))

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:  # noqa: ARG002 - it has no parts
        if issubclass(self.kind, Enum):
            return _shape_of_enum(self.kind, is_lax=is_lax)
        if home_of(self.kind) in ("uuid.UUID", "decimal.Decimal") or (self.kind in _TIMES and not is_lax):
            return ["as", self.kind.__name__]
        return None if is_lax else ["is", ["str", "int", "float", self.kind.__name__]]


class TimeCodec(ValueCodec):
    """Dates, times and timedeltas. A datetime is a date too, but is sent as a datetime."""

    kind: Any

    def pack(self, value: Any) -> Any:
        """Turn a value, or its counterpart in numpy, into its tagged plain value."""
        if type(value) is datetime and value.tzinfo is UTC and not value.fold:
            return value  # the commonest case
        if type(value) is date or type(value) is timedelta:
            return super().pack(value)
        if _is_nat(value):
            return NaT()  # no error yet, because another member of a union may take it
        value = _from_numpy(value) if is_numpy_time(type(value)) else value
        if not isinstance(value, self.kind):
            return value
        check_moment(value)
        if isinstance(value, datetime) and self.tag == "date":
            return value
        text = zone_text(value) if isinstance(value, (datetime, time)) else NO_ZONE
        if isinstance(value, datetime) and value.tzinfo is not None:
            is_utc = text == NO_ZONE and not value.utcoffset()
            return value if is_utc else Tagged(self.tag, datetime.isoformat(value), [text], source=value)
        tagged = super().pack(value)
        tagged.unset = None if text == NO_ZONE else [text]
        return tagged

    def unpack(self, value: Any) -> Any:
        """Build the value, with its zone and fold. A datetime gets the annotated subclass."""
        made = super().unpack(value)
        try:
            if type(value) is Tagged and value.unset:
                made = in_zone(made, value.unset[0])
            if self.unpacks and isinstance(made, datetime) and not isinstance(made, self.kind):
                # Unlike its constructor, pendulum's `combine` converts the zone. Python's own may lose the fold.
                made = self.kind.combine(made.date(), made.timetz()).replace(fold=made.fold)
        except Exception as error:  # a subclass may raise anything
            raise Mismatch(f"not a valid {self.kind.__qualname__}: {summary(error)}") from error
        return made


class DatetimeCodec(TimeCodec):
    """Datetimes, also of a subclass. One with a zone is already built when it is parsed (`from_marks`)."""

    def __init__(self, kind: type, *, is_subclass: bool) -> None:
        super().__init__(kind, "datetime", datetime.isoformat, datetime.fromisoformat)
        self.unpacks = is_subclass

    def matches(self, value: Any) -> bool:
        """Return whether the value is a datetime, with or without a time zone."""
        return isinstance(value, datetime) or super().matches(value)


class ModelDatetimeCodec(DatetimeCodec):
    """Pydantic's `AwareDatetime` and the like, under which 0.12 reads no tag (previous_release: aware datetimes)."""

    def pack(self, value: Any) -> Any:
        """Leave a datetime with a zone untagged while a peer runs 0.12. As a field, it still gets its mark."""
        packed = super().pack(value)
        return value if getattr(packed, "source", None) and has_previous_peer() else packed


class NaT:
    """Stands for a missing date of pandas or numpy, which is refused unless the annotation allows None."""

    _clusterkit_unsendable = "it is a missing date; send None, or allow None in the annotation"


def _is_nat(value: Any) -> bool:
    return (isinstance(value, datetime) or is_numpy_time(type(value))) and value != value  # noqa: PLR0124 - as for NaN


def check_moment(value: Any) -> None:
    """Raise `Mismatch` for a value of pandas that Python's classes cannot hold, and for an instant that UTC lacks."""
    if value != value:  # noqa: PLR0124 - as for NaN
        raise Mismatch(f"NaT cannot be sent: {NaT._clusterkit_unsendable}")  # noqa: SLF001 - of this module
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise Mismatch(f"{value!r} would lose its nanoseconds: round it first, as with value.round('us')")
    try:
        if isinstance(value, datetime) and value.tzinfo is not None:
            _ = EPOCH + datetime.__sub__(value, EPOCH)  # `astimezone` would build an object of a subclass
    except Exception as error:  # a tzinfo may be a user's code
        raise Mismatch(f"the datetime cannot be converted to UTC: {error!r}") from error


class BytearrayCodec(Codec):
    """Bytearrays, which arrive as bytes."""

    unpacks = True

    def unpack(self, value: Any) -> Any:
        """Turn bytes into a bytearray."""
        return bytearray(value) if type(value) is bytes else super().unpack(value)

    def matches(self, value: Any) -> bool:
        """Return whether the value is bytes."""
        return type(value) is bytes


# -- enums


class EnumCodec(Codec):
    """Enums that are a str or a number, and are sent as such."""

    unpacks = True

    def __init__(self, kind: type[Enum], plain: type) -> None:
        self.kind = kind
        self.plain = plain
        self._members = {unadorned(member, plain): member for member in kind}

    def unpack(self, value: Any) -> Any:
        """Return the enum member that has this value. If there is no such member, the value is returned unchanged."""
        return self._members[value] if self.matches(value) else super().unpack(value)

    def matches(self, value: Any) -> bool:
        """Return whether a member has this value."""
        return type(value) is self.plain and value in self._members

    def from_json(self, value: Any) -> Any:
        """Return the enum member whose value is ``value``, or else the member whose name is ``value``."""
        return _member_from_json(self.kind, value, self.literals)

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:  # noqa: ARG002 - it has no parts
        return _shape_of_enum(self.kind, is_lax=is_lax)


class FlagCodec(Codec):
    """Flags that are an int, and are sent as such."""

    unpacks = True

    def __init__(self, kind: type[Flag]) -> None:
        self.kind = kind

    def unpack(self, value: Any) -> Any:
        """Turn a number into flags. A number that is invalid for the class stays a number."""
        return self.kind(value) if self.matches(value) else super().unpack(value)

    def matches(self, value: Any) -> bool:
        """Return whether the value is a number that is valid for the class."""
        if type(value) is not int:
            return False
        try:
            self.kind(value)
        except ValueError:
            return False
        return True

    def from_json(self, value: Any) -> Any:
        """Return the flags whose value is ``value``, or else the member whose name is ``value``."""
        return _member_from_json(self.kind, value)


def _enum_codec(kind: type[Enum]) -> Codec:
    if issubclass(kind, Flag):  # several members may be set: such a combination has no name
        return FlagCodec(kind) if issubclass(kind, int) else ValueCodec(kind, home_of(kind), _value_of, kind)
    for plain in (int, str, float, bytes):
        if issubclass(kind, plain):
            return EnumCodec(kind, plain)
    return ValueCodec(kind, home_of(kind), lambda member: member.name, partial(_find_member, kind))


def _member_from_json(kind: type[Enum], value: Any, literals: tuple[Any, ...] = ()) -> Enum:
    try:
        member: Enum | None = kind(value)
    except Exception:  # noqa: BLE001 - `_missing_` is the user's code
        member = kind.__members__.get(value) if type(value) is str else None
    if member is None or (literals and member not in literals):
        raise Mismatch(f"{kind.__qualname__} has no member {value!r:.60} here")
    return member


def _shape_of_enum(kind: type[Enum], *, is_lax: bool) -> JsonShape:
    values = [member.value for member in kind]
    has_hook = issubclass(kind, Flag) or any("_missing_" in vars(base) for base in kind.__mro__ if base is not Enum)
    if has_hook or not all(type(value) in ((str,) if is_lax else _JSON_SCALARS) for value in values):
        return None
    return ["one of", [*dict.fromkeys(values if is_lax else [*values, *kind.__members__])]]


def _value_of(member: Any) -> Any:
    return member.value


def unless_redefined(value: Any, kind: type) -> Any:
    """Return ``value``, which is not an instance of ``kind``, unchanged.

    Raises `Mismatch` if the value's class is another definition of ``kind``, for example after a module was reloaded.
    """
    own = type(value)
    if own.__name__ == kind.__name__ and home_of(own) == home_of(kind) and not _is_sent_anyway(value):
        raise Mismatch(
            f"{home_of(kind)} was redefined, and this object and the annotation belong to different definitions:"
            " run the code with that annotation again, or reload its module, and create the object again"
        )
    return value


def _is_sent_anyway(value: Any) -> bool:
    return isinstance(value, (*SCALARS, dict, list, tuple)) or MESSAGE_MARK in vars(type(value))


def _find_member(kind: type[Enum], name: Any) -> Enum:
    if name not in kind.__members__:
        raise Mismatch(f"{kind.__qualname__} has no member {shown(str(name))} on this node")
    return kind.__members__[name]


# -- numpy


class ArrayCodec(ValueCodec):
    """Numpy arrays. Numpy numbers are sent as arrays without a dimension."""

    def __init__(self, kind: type) -> None:
        super().__init__(kind, "array", partial(_pack_array, kind), partial(_unpack_array, kind))
        self._is_float = self.unpacks = issubclass(kind, float)  # float64 is a float, and is sent as one

    def pack(self, value: Any) -> Any:
        """Turn an array into its tagged data type, shape and bytes."""
        return value if self._is_float else super().pack(value)

    def unpack(self, value: Any) -> Any:
        """Build the array or the number."""
        return self.kind(value) if self._is_float and type(value) is float else super().unpack(value)

    def matches(self, value: Any) -> bool:
        """Return whether the value is an array, or a float for a float64. It is built if it was sent unannotated."""
        return isinstance(value, float if self._is_float else self.kind) or super().matches(value)


def is_array(value: Any) -> bool:
    """Return whether a value is a numpy array or number, except for those that msgpack takes for Python's own."""
    numpy = sys.modules.get("numpy")
    is_numpy = numpy is not None and isinstance(value, (numpy.ndarray, numpy.generic))
    return is_numpy and not isinstance(value, (float, str, bytes))


def is_numpy_time(kind: Any) -> bool:
    """Return whether a class is ``datetime64`` or ``timedelta64``."""
    return getattr(kind, "__name__", "") in ("datetime64", "timedelta64") and kind.__module__ == "numpy"


def _from_numpy(value: Any) -> Any:
    """Return a numpy date as Python's. For a unit below microseconds, ``item`` alone would give an int."""
    if type(made := value.item()) is int and value.dtype.str[-3:] not in ("[Y]", "[M]"):
        rounded = value.astype(f"{value.dtype.kind}8[us]")
        made = rounded.item() if rounded.astype(value.dtype) == value else made
    if type(made) is int:
        raise Mismatch(f"Python cannot hold {value!r} exactly: round it with astype, or annotate it with its own type")
    return made


def check_array(value: Any, kind: type | None = None) -> None:
    """Raise `Mismatch` unless an array or a number can be sent under the annotation ``kind``, or without any."""
    numpy, name = sys.modules["numpy"], type(value).__name__
    if value.dtype.kind not in _ARRAY_KINDS:
        raise Mismatch(f"cannot send a {name} of {value.dtype}; an array must hold numbers, strings or dates")
    if type(value) is not numpy.ndarray and isinstance(value, numpy.ndarray):
        if isinstance(value, numpy.ma.MaskedArray):
            raise Mismatch("a masked array would lose its mask: send value.filled(...), or its data and its mask")
        has_attributes = type(value) is not numpy.matrix and getattr(value, "__dict__", None)
        if kind is None or (has_attributes and kind is not numpy.ndarray):
            raise Mismatch(f"a {name} would lose its class or attributes: send numpy.asarray(value), or register_type")


def _pack_array(kind: type | None, value: Any) -> list[Any]:
    check_array(value, kind)
    return [value.dtype.str, list(value.shape), _bytes_of(value)]


def _bytes_of(array: Any) -> bytes:
    if array.nbytes < HUGE_FROM or not array.flags.c_contiguous:
        return bytes(array.tobytes())
    data = reserve(array.nbytes)  # `tobytes` would spend most of its time on page faults
    data.write(sys.modules["numpy"].asarray(array).ravel().view("B"))
    return data.getvalue()


def marked_array(value: Any) -> Tagged:
    """Return the form of an array or a number that has no annotation. Its mark tells any reader to build it."""
    return Tagged("array", _pack_array(None, value), ["ndarray" if type(value).__name__ == "ndarray" else "generic"])


_ARRAY_KINDS = "biufcSUmM"  # neither objects, which would need pickle, nor records


def _unpack_array(kind: type, value: Any) -> Any:
    """Copy the data into an array. It uses no more memory than was received, whatever the shape claims.

    If ``kind`` is a class of numbers, return the number in an array without a dimension.
    """
    text, shape, data = array_parts(value)
    numpy = sys.modules["numpy"]
    dtype = numpy.dtype(text)
    if dtype.kind not in _ARRAY_KINDS or dtype.str != text:
        raise Mismatch(f"arrays of {shown(text)} are not allowed")
    array = numpy.frombuffer(data, dtype).reshape(shape)
    return array.view(kind).copy() if issubclass(kind, numpy.ndarray) else array.copy()[()]


# -- values that need no annotation at the reader


def from_marks(node: Tagged) -> Any:
    """Return the array or the datetime that the marks of a parsed node describe, or the node. Raises `Mismatch`."""
    if node.tag != "array" or node.unset not in (["ndarray"], ["generic"]):
        return with_zones(node)
    if AS_LISTS.get() or SERVING.get():
        return node.plain
    try:
        import numpy as np  # noqa: PLC0415 - it is optional, and the reader may not have used it yet
    except ImportError as error:
        raise Mismatch("the value holds a numpy array, but this program lacks numpy: install it") from error
    return ArrayCodec(getattr(np, node.unset[0])).unpack(node)


def with_marks(value: Any) -> Any:
    """Return a copy of a parsed value that keeps the zones of its datetimes when it is packed without an annotation."""
    if isinstance(value, (list, tuple)):
        return [*map(with_marks, value)]
    if isinstance(value, dict):
        return {key: with_marks(part) for key, part in value.items()}
    if isinstance(value, Tagged):
        node = type(value)(value.tag, with_marks(value.value), value.unset)
        return mark_zones(node, node.value) if type(node) is Tagged and type(node.value) is dict else node
    return _DATETIMES.pack(value) if isinstance(value, datetime) else value


# -- the codec of a class


def _pack_time(value: time) -> str:
    if value.tzinfo is not None and value.utcoffset() is None:
        raise Mismatch("the UTC offset of this time depends on the date; send a datetime")
    return value.isoformat()


def _pack_timedelta(value: timedelta) -> Any:
    """Return a timedelta as a number of seconds.

    Above 90,000 days a float is inexact, so the result is then a list of days, seconds and microseconds.
    """
    if abs(value.days) > _EXACT_DAYS:
        return [value.days, value.seconds, value.microseconds]
    seconds = value.total_seconds()
    return int(seconds) if seconds.is_integer() else seconds


def _unpack_timedelta(value: Any) -> timedelta:
    return timedelta(*value) if type(value) is list else timedelta(seconds=value)


_EXACT_DAYS = 90_000
_TEXTS = {  # classes whose str() gives an equal object when passed to the class
    "decimal.Decimal",
    "fractions.Fraction",
    "uuid.UUID",
    "ipaddress.IPv4Address",
    "ipaddress.IPv6Address",
    "ipaddress.IPv4Network",
    "ipaddress.IPv6Network",
    "ipaddress.IPv4Interface",
    "ipaddress.IPv6Interface",
    "pydantic.networks._BaseUrl",
}
_SECRETS = {"pydantic.types.SecretStr", "pydantic.types.SecretBytes"}
_MODEL_DATETIMES = {f"pydantic.types.{name}Datetime" for name in ("Aware", "Naive", "Past", "Future")}


def value_codec(kind: type) -> Codec | None:
    """Return the codec of a class whose objects are sent as one plain value, or None."""
    if kind in _PLAIN:
        return PlainCodec(*_PLAIN[kind])
    if kind in _TIMES:
        return _TIMES[kind]
    if issubclass(kind, Enum):
        return _enum_codec(kind)
    if issubclass(kind, datetime):
        return DatetimeCodec(kind, is_subclass=True)
    if issubclass(kind, PurePath):
        return ValueCodec(PurePath, "Path", PurePath.as_posix, kind)
    if (numpy := sys.modules.get("numpy")) is not None and issubclass(kind, (numpy.ndarray, numpy.generic)):
        return None if issubclass(kind, (str, bytes)) else ArrayCodec(kind)
    for base in kind.__mro__:
        name = f"{base.__module__}.{base.__qualname__}"
        if name in _TEXTS:
            return ValueCodec(kind, base.__name__, str, kind)
        if name in _SECRETS:
            return ValueCodec(kind, SECRET, lambda value: value.get_secret_value(), kind)
    return ModelDatetimeCodec(datetime, is_subclass=False) if home_of(kind) in _MODEL_DATETIMES else None


_PLAIN: dict[type, tuple[type, ...]] = {
    type(None): (type(None),),
    bool: (bool,),
    int: (int,),
    float: (float, int),
    str: (str,),
    bytes: (bytes,),
}
_DATETIMES = DatetimeCodec(datetime, is_subclass=False)
_TIMES: dict[type, Codec] = {
    date: TimeCodec(date, "date", date.isoformat, date.fromisoformat),
    datetime: _DATETIMES,
    time: TimeCodec(time, "time", _pack_time, time.fromisoformat),
    timedelta: TimeCodec(timedelta, "timedelta", _pack_timedelta, _unpack_timedelta),
    bytearray: BytearrayCodec(),
}
