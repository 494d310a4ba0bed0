"""Converts JSON from the command line to the annotated type, since JSON cannot write a UUID or a dataclass.

Values from programs are never converted, so JSON is marked. A value that is sent has a flag. Packed arguments begin
with the longest header that msgpack has for a list or a map. Our packer never uses it for so few items, and every
release can read it.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from enum import Enum
from numbers import Number
from typing import Any

import msgpack

from clusterkit.values.annotations import codec_of, hints_of, names_in
from clusterkit.values.codecs.base import Codec, Tagged, convert_at
from clusterkit.values.codecs.containers import (
    DictCodec,
    ListCodec,
    NamedTupleCodec,
    RecursiveCodec,
    SetCodec,
    TupleCodec,
    TypedDictCodec,
    UnionCodec,
)
from clusterkit.values.codecs.objects import DataclassCodec, ModelCodec, registered_codec
from clusterkit.values.codecs.singles import EnumCodec, FlagCodec, PlainCodec, ValueCodec
from clusterkit.values.dataclass_fields import is_buildable, summary
from clusterkit.values.field_checks import Mismatch, shown
from clusterkit.values.message_types import type_of_class

_LIST_MARK, _MAP_MARK = b"\xdd\0\0", b"\xdf\0\0"
_MAX_MARKED = 0xFFFF  # items


class JsonList(list[Any]):
    """Positional arguments from the command line."""


class JsonDict(dict[str, Any]):
    """Named arguments from the command line."""


def mark_json(packed: bytes) -> bytes:
    """Mark a packed list or map of arguments as JSON."""
    reader = msgpack.Unpacker()
    reader.feed(packed[:5])
    is_map = packed[0] in b"\xde\xdf" or packed[0] >> 4 == 0x8
    count = reader.read_map_header() if is_map else reader.read_array_header()
    if not 0 < count <= _MAX_MARKED:
        return packed
    return (_MAP_MARK if is_map else _LIST_MARK) + int(count).to_bytes(2) + packed[reader.tell() :]


def is_marked(packed: bytes) -> bool:
    """Return whether packed arguments are JSON."""
    return packed.startswith((_LIST_MARK, _MAP_MARK))


def resolved(codec: Codec) -> Codec:
    """Return the codec that says how to build a value of a recursive type or a `message` class."""
    if isinstance(codec, RecursiveCodec):
        return resolved(codec.parts[0])
    if isinstance(codec, PlainCodec) and type_of_class(kind := codec.kinds[0]) and is_buildable(kind):
        return DataclassCodec(kind, lambda: {name: codec_of(h) for name, h in hints_of(kind, names_in(kind)).items()})
    return codec


def from_json(value: Any, codec: Codec) -> Any:
    """Return the value of a codec's type that some JSON stands for. Raises `Mismatch`.

    >>> from_json({"7": [1, 2]}, codec_of(dict[int, tuple[int, int]]))
    {7: (1, 2)}
    """
    codec = resolved(codec)
    for kinds, convert in _CONVERTERS:
        if isinstance(codec, kinds):
            return convert(value, codec)
    if not codec.matches(value) or (codec.literals and value not in codec.literals):
        raise _unfit(value)
    return codec.unpack(value)


def _unfit(value: Any) -> Mismatch:
    return Mismatch(f"{shown(value) if type(value) is str else f'{value!r:.60}'} does not have the annotated type")


def _from_union(value: Any, codec: UnionCodec) -> Any:
    """Take the first member that fits. One that needs no conversion comes first, so ``UUID | str`` gives a str."""
    failures = []
    for part in sorted(codec.parts, key=lambda part: not part.matches(value)):
        try:
            return from_json(value, part)
        except Mismatch as error:
            failures.append(error)
    raise max(failures, key=lambda error: len(error.path))


def _from_list(value: Any, codec: ListCodec | SetCodec) -> Any:
    items = codec if isinstance(codec, ListCodec) else ListCodec(codec.parts[0])
    if not items.matches_shallowly(value):
        raise _unfit(value)
    made = [_part(index, item, items.codec_at(index)) for index, item in enumerate(value)]
    try:
        if isinstance(codec, SetCodec):
            return (codec.kind or set)(made)
        if isinstance(codec, NamedTupleCodec):
            return codec.kind(*made)
    except TypeError as error:
        raise Mismatch(summary(error)) from error
    return tuple(made) if isinstance(codec, TupleCodec) else made


def _part(place: int | str, value: Any, codec: Codec) -> Any:
    return convert_at(place, lambda part: from_json(part, codec), value)


def _from_map(value: Any, codec: DictCodec) -> Any:
    if type(value) is not dict:
        raise _unfit(value)
    return codec.kind({_key(key, codec.parts[0]): _part(key, item, codec.parts[1]) for key, item in value.items()})


def _key(text: str, codec: Codec) -> Any:
    """Convert a key, which JSON writes as a string even if it is a number."""
    try:
        return _part(text, text, codec)
    except Mismatch:
        with suppress(ValueError):
            if not isinstance(key := json.loads(text), list | dict):
                return _part(text, key, codec)
        raise


def _from_fields(value: Any, codec: TypedDictCodec | DataclassCodec) -> Any:
    if type(value) is not dict:
        raise _unfit(value)
    if isinstance(codec, TypedDictCodec):
        if missing := sorted(getattr(codec.kind, "__required_keys__", set()) - value.keys()):
            raise Mismatch(f"the key {missing[0]!r} is missing")
        return {name: _part(name, item, codec.places.get(name, codec.rest)) for name, item in value.items()}
    if unknown := [name for name in value if name not in codec.field_names]:
        raise Mismatch(f"{codec.tag} has no field {shown(unknown[0])}")
    return codec.build({name: _part(name, item, codec.codecs.get(name, Codec())) for name, item in value.items()})


def _from_model(value: Any, codec: ModelCodec) -> Any:
    try:
        return codec.kind.model_validate_json(json.dumps(value), by_name=True, by_alias=True)
    except Exception as error:
        raise Mismatch(f"{codec.tag} refused the fields: {summary(error)}") from error


def _from_scalar(value: Any, codec: ValueCodec | EnumCodec | FlagCodec) -> Any:
    kind = codec.kind
    if isinstance(codec, ValueCodec) and registered_codec(kind):
        return codec.unpack(Tagged(codec.tag, value))
    if issubclass(kind, Enum):
        if (member := _member(value, kind)) is None or (codec.literals and member not in codec.literals):
            raise Mismatch(f"{kind.__qualname__} has no member {value!r:.60} here")
        return member
    assert isinstance(codec, ValueCodec)
    if isinstance(value, kind):
        return value
    if type(value) in (int, float) and issubclass(kind, Number):
        value = str(value)  # so that 9.9 does not become Decimal("9.9000000000000003...")
    if type(value) not in ((int, float) if kind is timedelta else (str,)):
        raise _unfit(value)
    return codec.unpack(Tagged(codec.tag, value))


def _member(value: Any, kind: type[Enum]) -> Enum | None:
    """Return the member with a value, or else with a name."""
    with suppress(Exception):  # `_missing_` is the user's code
        return kind(value)
    return kind.__members__.get(value) if type(value) is str else None


_CONVERTERS: list[tuple[Any, Callable[[Any, Any], Any]]] = [
    (UnionCodec, _from_union),
    (ListCodec | SetCodec, _from_list),
    (DictCodec, _from_map),
    (TypedDictCodec | DataclassCodec, _from_fields),
    (ModelCodec, _from_model),
    (ValueCodec | EnumCodec | FlagCodec, _from_scalar),
]
