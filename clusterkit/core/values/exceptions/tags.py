"""Serializes the arguments and attributes of exceptions, so that each value keeps its type.

An exception's arguments have no annotations, and its message is built from them. So tuples stay tuples here, and some
standard types are supported that untyped payloads lack. A value is encoded as an array ``[tag, ...]``; scalars have no
tag. The set of types is closed: a name from the wire can only refer to a loaded exception class or enum.

A value that needs the class of an enum, a time zone, or the exception itself, is also written in a second form
(`pack_typed`). A reader that lacks the class, or that does not know this form, uses the first.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import partial
from pathlib import Path, PosixPath, PurePath, PurePosixPath, PureWindowsPath, WindowsPath
from typing import Any, Self
from uuid import UUID  # noqa: TID251 - only the type; no random UUIDs are made

from clusterkit.base.foreign_errors import args_of, is_own_name, text_of
from clusterkit.core.values.codecs.zones import in_zone, zone_text
from clusterkit.core.values.exceptions.classes import ITSELF, Description, attributes_of, make, replaced
from clusterkit.core.values.loaded_classes import class_at, exception_at, home_of
from clusterkit.core.values.message_types import type_of
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.references import Reference
from clusterkit.errors import RemoteError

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
    "moment": lambda parts: in_zone(remove_tags(parts[0]), parts[1]),
    "itself": lambda _: ITSELF,
}


class Placeholder(str):
    """The string that replaces an argument or an attribute that could not be sent."""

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
    if isinstance(value, (list, tuple)):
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


def add_tags(value: Any, deeper: int = _MAX_DEPTH, *, whole: bool = True, typed: bool = False) -> Any:
    """Return a value with type tags added. With ``typed``, the tags of the second form are used too.

    Raises `TypeError` if a part of it cannot be sent. With ``whole=False`` that part becomes a `Placeholder` instead.
    """
    kind = type(value)
    if typed and isinstance(value, Enum):
        return ["enum", [home_of(kind), value.value if isinstance(value, Flag) else value.name]]
    if typed and isinstance(value, (datetime, time)):
        return ["moment", [["time" if isinstance(value, time) else "datetime", value.isoformat()], zone_text(value)]]
    if value is ITSELF:
        return ["itself", None]
    if kind is str and not _has_utf8(value):
        return ["str", value.encode("utf-8", "surrogatepass")]
    if kind is int and value not in _INT_64:
        return ["int", hex(value)]
    if kind in _WRITERS:
        tag, write = _WRITERS[kind]
        return [tag, write(value)]
    if isinstance(value, _SCALARS) or _is_message(value):  # including enum members
        return value
    return _tag_parts(value, deeper, whole=whole, typed=typed)


def _tag_parts(value: Any, deeper: int, *, whole: bool, typed: bool) -> Any:
    tag_part = partial(add_tags, deeper=deeper - 1, whole=whole, typed=typed)
    if deeper and isinstance(value, dict):
        return ["dict", [[*map(tag_part, item)] for item in value.items()]]
    if deeper and isinstance(value, (list, tuple, set, frozenset)):
        tag = next(tag for base, tag in _SEQUENCES.items() if isinstance(value, base))
        return [tag, [*map(tag_part, value)]]

    if isinstance(value, type) and issubclass(value, Exception):
        return ["class", home_of(value, ":")]
    if deeper and isinstance(value, Exception):
        parts = list(args_of(value)), _typed_state(value) if typed else attributes_of(value)
        tagged = (tag_part(part, whole=not (typed and _is_of_django(value))) for part in parts)
        return ["raised", [home_of(type(value), ":"), text_of(value), *tagged]]

    if whole or not deeper:  # a value that contains itself must end at its first path, since it may have many
        raise TypeError(f"a {type(value).__qualname__} cannot be sent")
    return ["absent", [str(value)[:_LONGEST], repr(value)[:_LONGEST]]]


def try_tags(value: Any) -> Any:
    """Return the result of `add_tags`, or None if the value cannot be sent."""
    with suppress(Exception):  # a subclass of dict or list may raise anything
        encode([[[tagged := add_tags(value)]]])  # nested as deeply as it will be in the message
        return tagged
    return None


def pack_typed(described: Description) -> dict[str, bytes]:
    """Return the second form of the arguments and attributes that need one, under names such as ``args[0]``.

    Each is a payload of its own, so that a class which the reader lacks affects only one value.
    """
    values = {f"args[{at}]": value for at, value in enumerate(described.arguments())} | _typed_state(described.error)
    is_of_django, packed = _is_of_django(described.error), {}
    for name, value in values.items():
        with suppress(Exception):  # it cannot be sent
            tagged = add_tags(value, whole=not is_of_django, typed=True)
            if name not in described.group and tagged != try_tags(described.attributes.get(name, value)):
                packed[name] = encode(tagged)
    return packed


def unpack_typed(packed: Mapping[str, bytes], args: list[Any], state: dict[str, Any]) -> None:
    """Put the values from `pack_typed` into ``args`` and ``state``, except those that cannot be built here."""
    for name, payload in packed.items():
        with suppress(Exception):  # its class is not loaded, or has changed
            if name.startswith("args["):
                args[int(name[5:-1])] = remove_tags(decode(payload))
            elif is_own_name(name):
                state[name] = remove_tags(decode(payload))


def _is_of_django(error: BaseException) -> bool:
    """Return whether an error is Django's ``ValidationError``, whose objects are only there to become its messages."""
    return issubclass(type(error), exception_at("django.core.exceptions:ValidationError") or ())


def _typed_state(error: Any) -> dict[str, Any]:
    """Return the attributes of an exception for the second form."""
    state = {name: replaced(value, error, ITSELF) for name, value in attributes_of(error).items()}
    if _is_of_django(error) and not isinstance(state.get("message", ""), str):
        # A lazy translation may choose its plural by `params`, so it is formatted here. Django will format it again.
        state["message"] = error.messages[0].replace("%", "%%" if error.params else "%")
    return state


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


def _member(parts: list[Any]) -> Any:
    kind: Any = class_at(parts[0])
    return kind(parts[1]) if issubclass(kind, Flag) else kind.__members__[parts[1]]


_READERS |= {"class": _class_of, "raised": lambda parts: _raised(*parts), "enum": _member}
