"""Codecs convert values of the types that msgpack lacks.

A codec belongs to one annotation. The sender's codec turns a `Decimal` into a `Tagged` value such as
``Tagged("Decimal", "1.10")``. The receiver's codec, built from the same annotation, turns it back.

Rules:

- A codec never rejects a value that could be sent without it. It returns values of other types unchanged.
- Only `Tagged` values become objects, so a str stays a str where a date is expected. The exceptions are tuples, named
  tuples, and enums that are a str or a number, because these have always been sent untagged.
- A tag that the annotation does not name raises `Mismatch`. No class is ever looked up by its tag. Datetimes with a
  zone, and arrays that were sent without an annotation, are built before any codec sees them.

Everything else that depends on the type is a method of its codec too: finding the parts of a stored value, and reading
the plain values that ``migrate`` returns and the JSON of the command line.
"""

import sys
from collections.abc import Callable, Container, Iterable, Iterator
from datetime import datetime
from typing import Any

from clusterkit.core.values.field_checks import Mismatch, shown
from clusterkit.core.values.records import EXCLUDED, MESSAGE_MARK, SERVING

SECRET = "secret"  # noqa: S105 - the tag of secrets
ORDER_MARK = "#"  # as in "#start:shop.Point:x,y", for a field of a stored object that may hold that named tuple
_HIDDEN = "**********"
SCALARS = frozenset({type(None), bool, int, float, str, bytes})


class Tagged:
    """A plain value, and the name of the type that it stands for."""

    __slots__ = ("build", "is_argument", "source", "tag", "unset", "value")

    def __init__(
        self,
        tag: str,
        value: Any,
        unset: list[str] | None = None,
        *,
        source: Any = None,
        build: Callable[[Any, "Tagged"], Any] | None = None,
    ) -> None:
        self.tag = tag
        self.value = value
        self.unset = unset  # for a pydantic model: the fields that were not set; also marks, as of exclusions and zones
        self.source = source  # the dataclass object, model or datetime that was converted; it is not sent
        self.build = build  # builds the object instead of its codec, because saved state has different rules
        self.is_argument = False  # it was received as a part of an argument, so no field that was set may be dropped

    @property
    def plain(self) -> Any:
        """The value for a receiver whose handler has no annotation; raises `Mismatch`."""
        if self.tag == "map":
            return _plain_map(*map_parts(self.value))
        if self.tag == "array":
            return _plain_array(*array_parts(self.value))
        return _HIDDEN if self.tag == SECRET else self.visible()

    def visible(self, declared: Container[str] = ()) -> Any:
        """Return the value. For HTTP, leave out the fields that are marked as excluded and not ``declared``."""
        if not (self.unset and SERVING.get() and type(self.value) is dict):
            return self.value
        return {
            name: part for name, part in self.value.items() if name in declared or f"{EXCLUDED}{name}" not in self.unset
        }


class SavedMessage(Tagged):
    """An object of a `message` class in a tree (`core.values.stored`): the name of the class, and the fields."""

    __slots__ = ()


Children = Iterable[tuple[Any, Any, "Codec"]]
"""The parts of a tree (`clusterkit.core.values.stored`), each as its index or key, its own tree and its codec."""
JsonShape = list[Any] | None
"""Describes the JSON that can become a value (`clusterkit.jobs.declaring.json_shapes`)."""


class Codec:
    """Converts the values of one annotation. The base class is for types that need no conversion."""

    packs = False  # whether values may have to be tagged
    unpacks = False  # whether untagged values may have to be converted on arrival
    parts: tuple["Codec", ...] = ()
    literals: tuple[Any, ...] = ()  # the values of its type that a `Literal` names; only JSON is checked against them
    tagged_class: type | None = None  # the class of its values, if their tag has the module of that class

    def pack(self, value: Any) -> Any:
        """Convert a value for sending; raises `Mismatch` with the path of a part that cannot be sent."""
        return value

    def unpack(self, value: Any) -> Any:
        """Convert a received value back. Raises `Mismatch`."""
        refuse_tags(value)
        return value

    def matches(self, value: Any) -> bool:  # noqa: ARG002 - subclasses use it
        """Return whether a received value fits this annotation. A union uses this to choose its member."""
        return True

    def matches_shallowly(self, value: Any) -> bool:
        """Like `matches`, but without checking the parts of the value."""
        return self.matches(value)

    def choices(self, value: Any) -> list["Codec"]:  # noqa: ARG002 - subclasses use it
        """Return the codecs that may unpack a value: this codec itself or, for a union, its members."""
        return [self]

    def children(self, tree: Any) -> Children | None:  # noqa: ARG002 - subclasses use it
        """Return the parts of a tree, or None if it is not this codec's kind of container."""
        return None

    def from_plain(self, value: Any) -> Any:
        """Return the tree of a value in which objects, decimals, sets and the like may be given as plain values.

        A part that does not fit is left unchanged, and is refused when the tree is loaded.
        """
        return value if type(value) is dict else self.pack(value)

    def from_json(self, value: Any) -> Any:
        """Return the value that some JSON stands for. Raises `Mismatch`."""
        if not self.matches(value) or (self.literals and value not in self.literals):
            raise unfit(value)
        return self.unpack(value)

    def json_shape(self, depth: int, *, is_lax: bool = False) -> JsonShape:
        """Describe ``depth`` levels of what `from_json` may accept.

        ``is_lax`` is for the fields of a pydantic model, which converts more kinds of input.
        """
        return self._json_shape(depth - 1, is_lax=is_lax) if depth else None

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:  # noqa: ARG002 - subclasses use them
        """Like `json_shape`, but ``depth`` is the number of levels to describe for the parts of the value."""
        return None


PLAIN = Codec()
REGISTERED: dict[type, Codec] = {}
"""The codecs of the classes that were given to `register_type`."""


def all_parts(codec: Codec) -> Iterator[Codec]:
    """Yield a codec and all codecs inside it. A codec may contain itself."""
    seen: set[int] = set()
    waiting = [codec]
    while waiting:
        codec = waiting.pop()
        if id(codec) not in seen:
            seen.add(id(codec))
            waiting += codec.parts
            yield codec


def refuse_tags(value: Any) -> None:
    """Raise `Mismatch` if the value, or a part of it, is tagged: it would need an annotation."""
    kind = type(value)
    if kind is Tagged:
        raise Mismatch(f"got a value of type {shown(value.tag)}, which the annotation does not name")
    if kind is list and not SCALARS.issuperset(map(type, value)):
        for index, item in enumerate(value):
            convert_at(index, refuse_tags, item)
    elif kind is dict and not SCALARS.issuperset(map(type, value.values())):
        for key, item in value.items():
            convert_at(key, refuse_tags, item)


def is_sendable(value: Any) -> bool:
    """Return whether all parts of a packed value can be sent."""
    kind = type(value)
    if kind is Tagged:
        return is_sendable(value.value)
    if kind is dict:
        return all(isinstance(key, str) for key in value) and is_sendable(list(value.values()))
    if isinstance(value, (list, tuple)):
        return SCALARS.issuperset(map(type, value)) or all(map(is_sendable, value))
    is_aware = isinstance(value, datetime) and value.tzinfo is not None
    return (
        is_aware or isinstance(value, (*SCALARS, bytearray)) or MESSAGE_MARK in vars(kind) or kind.__module__ == "numpy"
    )


def convert_at[T](place: Any, convert: Callable[[Any], T], value: Any) -> T:
    """Convert the part at an index or key, and add that place to the path of any `Mismatch`."""
    try:
        return convert(value)
    except Mismatch as error:
        error.put_under(f"[{place if type(place) is int else shown(str(place))}]")
        raise


def unfit(value: Any) -> Mismatch:
    """Make the error for a JSON value that does not have the annotated type."""
    return Mismatch(f"{shown(value) if type(value) is str else f'{value!r:.60}'} does not have the annotated type")


# -- values for receivers without the annotation


def map_parts(value: Any) -> tuple[list[Any], list[Any]]:
    """Return the keys and the values of a "map"; raises `Mismatch`."""
    match value:
        case [list(keys), list(values)] if len(keys) == len(values):
            return keys, values
    raise Mismatch("invalid map: expected [keys, values]")


def array_parts(value: Any) -> tuple[str, list[int], bytes]:
    """Return the data type, the shape and the data of an "array"; raises `Mismatch`."""
    match value:
        case [str(dtype), list(shape), bytes(data)] if all(type(length) is int and length >= 0 for length in shape):
            return dtype, shape, data
    raise Mismatch("invalid array: expected [dtype, shape, data]")


def _plain_map(keys: list[Any], values: list[Any]) -> dict[str, Any]:
    made = {key if type(key) is str else str(key): item for key, item in zip(keys, values, strict=True)}
    if len(made) < len(keys):
        raise Mismatch("several keys of a dict have the same string form")
    return made


_FORMATS = {"|b1": "?", "|i1": "b", "|u1": "B", "<i2": "h", "<u2": "H", "<i4": "i", "<u4": "I"} | {
    "<i8": "q",
    "<u8": "Q",
    "<f4": "f",
    "<f8": "d",
}


def _plain_array(dtype: str, shape: list[int], data: bytes) -> Any:
    """Turn an array into nested lists of numbers, or into a dict if Python has no such numbers."""
    if 0 in shape:
        return []
    if dtype in _FORMATS and sys.byteorder == "little":
        try:
            return memoryview(data).cast(_FORMATS[dtype], shape).tolist()  # type: ignore[call-overload]
        except (TypeError, ValueError) as error:
            raise Mismatch(f"invalid array: {error}") from error
    return {"dtype": dtype, "shape": shape, "data": data}
