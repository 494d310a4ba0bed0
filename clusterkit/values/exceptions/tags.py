"""Serializes the arguments and attributes of exceptions, so that each value keeps its type.

An exception's arguments have no annotations, and its message is built from them. So tuples stay tuples here, and some
standard types are supported that untyped payloads lack. A value is encoded as an array ``[tag, ...]``; scalars have no
tag. The set of types is closed: a name from the wire can only refer to a loaded exception class.
"""

from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path, PosixPath, PurePath, PurePosixPath, PureWindowsPath, WindowsPath
from typing import Any, Self
from uuid import UUID  # noqa: TID251 - only the type; no random UUIDs are made

from clusterkit.core.foreign_errors import args_of, state_of, text_of
from clusterkit.errors import RemoteError
from clusterkit.values.exceptions.classes import make
from clusterkit.values.loaded_classes import exception_at, home_of
from clusterkit.values.message_types import type_of
from clusterkit.values.references import Reference

_MAX_DEPTH = 16
_LONGEST = 4_096  # characters of the text that replaces a value that cannot be sent
_INT_64 = range(-(1 << 63), 1 << 64)
_SCALARS = (type(None), bool, int, float, str, bytes)
_SEQUENCES: dict[type, str] = {list: "list", tuple: "tuple", set: "set", frozenset: "frozenset"}
_WRITERS: dict[type, tuple[str, Callable[[Any], Any]]] = {
    bytearray: ("bytearray", bytes),
    complex: ("complex", str),
    Decimal: ("decimal", str),
    UUID: ("uuid", str),
    date: ("date", date.isoformat),
    time: ("time", time.isoformat),
    datetime: ("datetime", datetime.isoformat),
    timedelta: ("timedelta", lambda value: [value.days, value.seconds, value.microseconds]),
    **dict.fromkeys((PosixPath, WindowsPath), ("path", str)),
    **dict.fromkeys((PurePosixPath, PureWindowsPath), ("purepath", str)),
}
_READERS: dict[str, Callable[[Any], Any]] = {
    "list": list,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "int": lambda text: int(text, 16),
    "str": lambda data: data.decode("utf-8", "surrogatepass"),
    "bytearray": bytearray,
    "complex": complex,
    "decimal": Decimal,
    "uuid": UUID,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "datetime": datetime.fromisoformat,
    "timedelta": lambda parts: timedelta(*parts),
    "path": Path,
    "purepath": PurePath,
    "absent": lambda texts: Placeholder(*texts),
}


class Placeholder(str):
    """The string that replaces an argument that could not be sent."""

    __slots__ = ("_shown",)
    _shown: str

    def __new__(cls, text: str, shown: str) -> Self:
        """Create it from the `str` and the `repr` of the argument."""
        made = super().__new__(cls, text)
        made._shown = shown
        return made

    def __repr__(self) -> str:
        return self._shown


_WRITERS[Placeholder] = "absent", lambda value: [str(value), repr(value)]


def is_payload(value: Any, deeper: int = _MAX_DEPTH) -> bool:
    """Return whether ``value`` can be sent without tags, even if it arrives as a list or a plain int.

    ``deeper`` is the number of levels of nesting that are still allowed.
    """
    if isinstance(value, dict):
        return deeper > 0 and all(type(key) is str and is_payload(item, deeper - 1) for key, item in value.items())
    if isinstance(value, list | tuple):
        return deeper > 0 and all(is_payload(item, deeper - 1) for item in value)
    return isinstance(value, (*_SCALARS, bytearray, datetime)) or _is_message(value)


def _is_message(value: Any) -> bool:
    """Return whether a value is an object of a `message` class.

    A reference does not count, because an exception may be stored, and its plain form must not need a node to be read.
    """
    return type_of(value) is not None and not isinstance(value, Reference)


def is_exact(value: Any) -> bool:
    """Return whether a value that satisfies `is_payload` arrives unchanged without tags."""
    kind = type(value)
    if kind is list:
        return all(map(is_exact, value))
    if kind is dict:
        return all(map(is_exact, value.values()))
    return kind in _SCALARS or _is_message(value)


def add_tags(value: Any, deeper: int = _MAX_DEPTH, *, whole: bool = True) -> Any:
    """Return a value with type tags added.

    Raises `TypeError` if a part of it cannot be sent. With ``whole=False`` that part becomes a `Placeholder` instead.
    """
    kind = type(value)
    if kind is str and not _has_utf8(value):
        return ["str", value.encode("utf-8", "surrogatepass")]
    if kind is int and value not in _INT_64:
        return ["int", hex(value)]
    if kind in _WRITERS:
        tag, write = _WRITERS[kind]
        return [tag, write(value)]
    if isinstance(value, _SCALARS) or _is_message(value):  # including enum members
        return value
    return _tag_parts(value, deeper, whole=whole)


def _tag_parts(value: Any, deeper: int, *, whole: bool) -> Any:
    if deeper and isinstance(value, dict):
        return ["dict", [[add_tags(part, deeper - 1, whole=whole) for part in item] for item in value.items()]]
    if deeper and isinstance(value, list | tuple | set | frozenset):
        tag = next(tag for base, tag in _SEQUENCES.items() if isinstance(value, base))
        return [tag, [add_tags(item, deeper - 1, whole=whole) for item in value]]
    if isinstance(value, type) and issubclass(value, Exception):
        return ["class", home_of(value, ":")]
    if deeper and isinstance(value, Exception):
        parts = list(args_of(value)), state_of(value)
        return ["raised", [home_of(type(value), ":"), text_of(value), *(add_tags(part, deeper - 1) for part in parts)]]
    if whole:
        raise TypeError(f"a {type(value).__qualname__} cannot be sent")
    return ["absent", [str(value)[:_LONGEST], repr(value)[:_LONGEST]]]


def _has_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def remove_tags(tagged: Any) -> Any:
    """Reverse `add_tags`. Invalid input may raise any exception."""
    if type(tagged) is not list:
        return tagged
    tag, given = tagged
    if tag in _SEQUENCES.values():
        given = map(remove_tags, given)
    elif tag == "dict":
        return {remove_tags(key): remove_tags(value) for key, value in given}
    return _READERS[tag](given)


def _class_of(name: str) -> type[Exception]:
    if (found := exception_at(name)) is None:
        raise LookupError(name)
    return found


def _raised(name: str, text: str, args: Any, state: Any) -> Exception:
    kind = exception_at(name)
    return (
        make(kind, remove_tags(args), remove_tags(state))
        if kind is not None
        else RemoteError(name.partition(":")[2], text)
    )


_READERS |= {"class": _class_of, "raised": lambda parts: _raised(*parts)}
