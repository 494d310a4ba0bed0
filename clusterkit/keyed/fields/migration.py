"""Converts the result of ``migrate`` back to nested objects, so that it can simply edit the dicts it receives.

This module is pure, and is the inverse of `clusterkit.keyed.fields.saved_values.plain`. Plain values do not say which type
they represent, so the annotation decides. A value that does not fit is left unchanged, and is refused when the result
is loaded.
"""

from contextlib import suppress
from typing import Any

from clusterkit.values.annotations import codec_of, hints_of, names_in
from clusterkit.values.codecs.base import PLAIN, Codec, Tagged
from clusterkit.values.codecs.containers import (
    DictCodec,
    ListCodec,
    RecursiveCodec,
    SetCodec,
    TypedDictCodec,
    UnionCodec,
)
from clusterkit.values.codecs.objects import ObjectCodec
from clusterkit.values.codecs.singles import PlainCodec, ValueCodec
from clusterkit.values.message_types import type_of_class
from clusterkit.values.stored import SavedMessage


def tree_of(value: Any, codec: Codec) -> Any:
    """Return the tree of a value in which objects, decimals, sets and the like may be given as plain values."""
    if isinstance(codec, RecursiveCodec):
        return tree_of(value, codec.parts[0])
    if isinstance(codec, UnionCodec):
        return _of_union(value, codec)
    if isinstance(codec, ValueCodec) and type(value) in (str, bytes, int, float, list, dict):
        return Tagged(codec.tag, value)
    if type(value) is dict:
        return _of_dict(value, codec)
    if type(value) is list and isinstance(codec, SetCodec):
        tag = "set" if codec.matches(Tagged("set", [])) else "frozenset"
        return Tagged(tag, [tree_of(element, codec.parts[0]) for element in value])
    if type(value) in (list, tuple) and isinstance(codec, ListCodec):
        return [tree_of(element, codec.codec_at(index)) for index, element in enumerate(value)]
    return codec.pack(value)


def _of_union(value: Any, codec: UnionCodec) -> Any:
    if codec.matches(packed := codec.pack(value)):
        return packed
    trees = [(part, tree_of(value, part)) for part in codec.parts]
    fitting = [tree for part, tree in trees if type(tree) is SavedMessage or part.matches(tree)]
    return fitting[0] if len(fitting) == 1 else packed  # never guess between two classes


def _of_dict(value: dict[Any, Any], codec: Codec) -> Any:
    if isinstance(codec, ObjectCodec):
        return Tagged(codec.tag, _of_fields(value, codec.codecs))
    if isinstance(codec, PlainCodec) and (kind := type_of_class(codec.kinds[0])) is not None:
        codecs = {name: codec_of(hint) for name, hint in hints_of(kind.cls, names_in(kind.cls)).items()}
        return SavedMessage(kind.name, _of_fields(value, codecs))
    if isinstance(codec, TypedDictCodec):
        return _of_fields(value, codec.places)
    if not isinstance(codec, DictCodec):
        return value
    keys = [_of_key(key, codec.parts[0]) for key in value]
    values = [tree_of(part, codec.parts[1]) for part in value.values()]
    if all(isinstance(key, str) for key in keys):
        return dict(zip(keys, values, strict=True))
    return Tagged("map", [keys, values])


def _of_fields(value: dict[str, Any], codecs: dict[str, Codec]) -> dict[str, Any]:
    return {name: tree_of(part, codecs.get(name, PLAIN)) for name, part in value.items()}


def _of_key(key: Any, codec: Codec) -> Any:
    """Convert a dict key. In a plain dict all keys are strings, even if they were numbers."""
    if type(key) is str and not codec.matches(key):
        with suppress(ValueError):
            if codec.matches(int(key)):
                return int(key)
    return tree_of(key, codec)
