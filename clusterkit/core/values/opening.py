"""Opens a payload that msgpack has unpacked: checks its keys and its depth, and builds its messages.

Extensions are unpacked one level at a time, from the outside in, so their depth and path are known before more is
unpacked. Tagged values are left for a codec.
"""

from collections.abc import Callable, Iterable
from typing import Any, Self

import msgpack

from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.codecs.singles import from_marks
from clusterkit.core.values.field_checks import Mismatch, shown
from clusterkit.core.values.message_types import find_type
from clusterkit.core.values.payload_checks import MAX_DEPTH, MAX_WIDTH, SCALARS, STR_ONLY
from clusterkit.core.values.references import received_by
from clusterkit.core.values.segments import MESSAGE_EXT, TYPED_EXT


class PayloadError(ValueError):
    """The bytes are not a payload, or exceed the limits; ``path`` leads to the wrong part."""

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.path = path

    def put_under(self, step: str) -> None:
        """Prefix the path with the place of the part in a larger value."""
        self.path = step + self.path

    def __str__(self) -> str:
        return f"{self.path}: {self.reason}" if self.path else self.reason


def unpack_long(data: bytes) -> Any:
    """Unpack the outermost level of a payload that is not wide."""
    return msgpack.unpackb(data, timestamp=3, ext_hook=Extension, max_array_len=MAX_WIDTH, max_map_len=MAX_WIDTH)


class Extension:
    """A message or a tagged value that is not checked yet. Raises `ValueError` for any other ``code``."""

    __slots__ = ("_data", "_unpack", "code")

    def __init__(self, code: int, data: Any, unpack: Callable[[bytes], Any] | None = unpack_long) -> None:
        if code not in (MESSAGE_EXT, TYPED_EXT):
            raise ValueError(f"unknown extension type {code} with {len(data)} bytes")
        self.code = code
        self._data = data
        self._unpack = unpack  # None if the data is unpacked

    @classmethod
    def of(cls, content: Any, code: int = TYPED_EXT) -> Self:
        """Wrap content that is unpacked already."""
        return cls(code, content, None)

    def content(self) -> Any:
        """Unpack the next level. The bytes are dropped, or nested messages would keep a copy for each level."""
        if self._unpack is not None:
            try:
                self._data, self._unpack = self._unpack(self._data), None
            except Exception as error:  # StackError and others have no common base
                raise PayloadError(f"{type(error).__name__}: {error}") from error
        return self._data


_NESTED = frozenset({list, dict, Extension})
Open = Callable[[Tagged], Any]


def refuse(tagged: Tagged) -> Any:
    """Raise `Mismatch` for a tagged value where there is no codec."""
    raise Mismatch(f"got a value of type {shown(tagged.tag)}, which no annotation names")


class Keeper:
    """Keeps the tagged values in a payload as they are, for a codec to unpack, and notes whether there were any."""

    __slots__ = ("has_tags", "is_argument")

    def __init__(self, *, is_argument: bool) -> None:
        self.has_tags = False
        self.is_argument = is_argument

    def __call__(self, tagged: Tagged) -> Tagged:
        """Return the value unchanged."""
        self.has_tags, tagged.is_argument = True, self.is_argument
        return tagged


class _Refuser(Keeper):
    """Refuses tagged values in a message's field that needs none. Messages inside that field may still have them."""

    __slots__ = ()

    def __call__(self, tagged: Tagged) -> Any:
        return refuse(tagged)


_IN_ARGUMENTS = Keeper(is_argument=True), _Refuser(is_argument=True)
_ELSEWHERE = Keeper(is_argument=False), _Refuser(is_argument=False)


def openers_in(outer: Open) -> tuple[Open, Open]:
    """Return the openers for the fields of a message: for those that need a codec, and for the others."""
    return _IN_ARGUMENTS if getattr(outer, "is_argument", False) else _ELSEWHERE


def as_plain(tagged: Tagged) -> Any:
    """Open a tagged value for a receiver without an annotation."""
    return tagged.plain


def open_value(value: Any, depth_left: int, open_tagged: Open, receiver: Any = None) -> Any:
    """Build the messages in a value; refuse keys that are not str, and nesting beyond ``depth_left`` levels."""
    kind = type(value)
    if not depth_left and kind in _NESTED:
        raise PayloadError(f"nested deeper than {MAX_DEPTH}")

    # Replace the parts of a container in place. A message or a tagged value is replaced by what is built from it.
    if kind is list:
        if not SCALARS.issuperset(map(type, value)):
            if receiver is not None and type(value[0]) is Extension:  # once for a list of objects, and not for each
                return received_by(receiver, open_value, value, depth_left, open_tagged)
            _open_parts(value, enumerate(value), depth_left - 1, open_tagged, receiver)
    elif kind is dict:
        if not STR_ONLY.issuperset(map(type, value)):
            raise PayloadError("a map key is not a str")
        if not SCALARS.issuperset(map(type, value.values())):
            _open_parts(value, value.items(), depth_left - 1, open_tagged, receiver)
    elif receiver is not None and kind in _NESTED:  # only now, so that plain values do not pay for it
        return received_by(receiver, open_value, value, depth_left, open_tagged)
    elif kind is Extension:
        build = _build if value.code == MESSAGE_EXT else _build_tagged
        return build(value.content(), depth_left - 1, open_tagged)
    return value


def _open_parts(
    value: Any, items: Iterable[tuple[Any, Any]], depth_left: int, open_tagged: Open, receiver: Any
) -> None:
    step: Any = 0
    try:
        for step, item in items:
            if type(item) in _NESTED:
                value[step] = open_value(item, depth_left, open_tagged, receiver)
    except PayloadError as error:
        error.put_under(f"[{shown(step) if type(step) is str else step}]")
        raise


def _build(content: Any, depth_left: int, outer: Open) -> Any:
    """Build a message object from its name and its fields. Its fields may be nested ``depth_left`` levels deep."""
    name, fields = _parse_message(content)
    keep, refuse = openers_in(outer)
    try:
        kind = find_type(name)
        kind.sift(fields)
        for field, value in fields.items():
            fields[field] = _open_field(field, value, depth_left, keep if field in kind.typed else refuse)
        return kind.build(kind.untagged(fields))
    except Mismatch as error:
        raise PayloadError(error.reason, error.path) from error


def _build_tagged(content: Any, depth_left: int, open_tagged: Open) -> Any:
    """Parse a tagged value, and return the result of ``open_tagged`` for it.

    The value may be nested ``depth_left`` levels deep.
    """
    match content:
        case [tag, value] if type(tag) is str:  # a class pattern is several times slower
            tagged = Tagged(tag, value)
        case [str(tag), value, list(unset)]:
            tagged = Tagged(tag, value, unset)
        case _:
            raise PayloadError("invalid tagged value: expected [type, value]")
    tagged.value = open_value(tagged.value, depth_left, open_tagged)
    try:
        return open_node(open_tagged, tagged)
    except Mismatch as error:
        raise PayloadError(error.reason, error.path) from error


def open_node(open_tagged: Open, tagged: Tagged) -> Any:
    """Return the array or datetime that the marks describe, or else what ``open_tagged`` gives. Raises `Mismatch`."""
    if tagged.unset and (made := from_marks(tagged)) is not tagged:
        return made
    return open_tagged(tagged)


def _parse_message(content: Any) -> tuple[str, dict[str, Any]]:
    match content:
        case [str(name), dict(fields)] if STR_ONLY.issuperset(map(type, fields)):
            return name, fields
    raise PayloadError("invalid message: expected [name, map of fields by name]")


def _open_field(name: str, value: Any, depth_left: int, open_tagged: Open) -> Any:
    try:
        return open_value(value, depth_left, open_tagged)
    except PayloadError as error:
        error.put_under(f".{name}")
        raise
