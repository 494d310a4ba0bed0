"""Builds a dataclass object or a model from the fields that were sent or stored. Every reader uses `load_object`.

Validators and ``__post_init__`` run again, because they may refuse the object, fill in what is missing, and set
attributes that are not fields. But they have already processed the sender's object, so whatever they change in a field
that arrived with its annotated type is undone, also inside the field's lists, dicts and objects. They therefore
convert only the fields that are missing or have another type.

To restore what does not travel is no change: the class of a container, the zone of a datetime, or a shared object.
"""

import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from datetime import UTC, datetime, timezone
from functools import lru_cache
from operator import is_
from typing import Any, NamedTuple

from clusterkit.core.values.codecs.base import PLAIN, REGISTERED, SCALARS, Codec, Tagged
from clusterkit.core.values.codecs.containers import fits_exactly
from clusterkit.core.values.records import KEEPING, Record, is_record, record_of

Build = Callable[[dict[str, Any]], Any]
_SEQUENCES = (list, tuple)
_DICTS = (dict, OrderedDict, Counter, defaultdict)
_MUTABLE = frozenset({list, set, bytearray, *_DICTS})


class _Before(NamedTuple):
    """A mutable part of the value of ``field``, and a shallow copy of its content before the validators ran."""

    field: str
    part: Any
    content: Any
    record: Record | None = None


def load_object(
    record: Record, build: Build, values: dict[str, Any], trees: Mapping[str, Any], codecs: Mapping[str, Codec]
) -> Any:
    """Return ``build(values)`` with the values that were sent. Raises `Mismatch`.

    ``trees`` are the fields as they arrived, before ``codecs`` unpacked them.
    """
    if not record.has_hooks:
        return build(values)
    parts: list[_Before] = []
    for name, value in values.items():
        if type(value) not in SCALARS:
            _remember(name, value, trees[name], parts)

    made = build(dict(values))  # a validator may change its input

    fits: dict[str, bool] = {}  # a field's type is checked only if the field has changed

    def is_kept(name: str) -> bool:
        if name not in fits:
            fits[name] = name not in record.derived and fits_exactly(trees[name], codecs.get(name, PLAIN))
        return fits[name]

    if parts:
        _undo_in_place(parts, is_kept)
    for name, now in record.peek(made).items() if isinstance(made, record.kind) else ():
        if name not in values or _is_same(now, values[name]):
            continue
        if is_kept(name) or (KEEPING.get() is not None and record.keeps_unknown and _is_part(now, values[name])):
            record.replace(made, name, values[name])  # for a store, also the unknown keys of typed dicts
    return made


def _undo_in_place(parts: list[_Before], is_kept: Callable[[str], bool]) -> None:
    """Give the parts their content back. Objects come first, so that containers are compared by restored elements."""
    for field, part, content, record in parts:
        if record is not None:
            for name, now in record.peek(part).items():
                if name in content and not _is_same(now, content[name]) and is_kept(field):
                    record.replace(part, name, content[name])
    for field, part, content, record in reversed(parts):
        if record is None and not _is_same(part, content) and is_kept(field):
            _refill(part, content)


@lru_cache(maxsize=1024)
def _record_of(kind: Any) -> Record | None:
    """Return the record of a class, unless the program builds its objects itself, and so may share them."""
    return record_of(kind) if is_record(kind) and REGISTERED.keys().isdisjoint(kind.__mro__) else None


def _remember(field: str, value: Any, tree: Any, parts: list[_Before]) -> None:
    """Add the mutable parts of a value to ``parts``. The content of an object has only the fields that were sent."""
    if isinstance(tree, Tagged):
        tree = tree.value[1] if tree.tag == "map" else tree.value
    kind: Any = type(value)
    if (record := _record_of(kind)) is not None:
        fields = record.peek(value)
        trees = tree if type(tree) is dict else fields
        fields = {name: part for name, part in fields.items() if name in trees and name not in record.derived}
        parts.append(_Before(field, value, fields, record))
        elements, inner_trees = fields.values(), map(trees.get, fields)
    else:
        if kind in _MUTABLE or isinstance(value, _array_class()):
            parts.append(_Before(field, value, copy(value)))
        elements = _elements(value)
        inner_trees = _elements(tree) or elements

    if not SCALARS.issuperset(map(type, elements)):
        for element, inner in zip(elements, inner_trees, strict=False):
            if type(inner) not in SCALARS or type(element) is bytearray:  # it is mutable, but travels as bytes
                _remember(field, element, inner, parts)


def _array_class() -> Any:
    return getattr(sys.modules.get("numpy"), "ndarray", ())


def _elements(value: Any) -> Any:
    if type(value) in _DICTS:
        return value.values()
    return value if isinstance(value, _SEQUENCES) else ()


def _refill(part: Any, content: Any) -> None:
    if isinstance(part, (dict, set)):
        part.clear()
        part.update(content)
    else:
        with suppress(ValueError):  # an array that is now read-only
            part[slice(None) if isinstance(part, (list, bytearray)) else ...] = content


def _is_same(now: Any, sent: Any) -> bool:
    """Return whether ``now`` is the sent value, perhaps with something that does not travel."""
    if now is sent:
        return True
    if isinstance(sent, _SEQUENCES) and isinstance(now, (*_SEQUENCES, _array_class())):
        return len(now) == len(sent) and (
            all(map(is_, now, sent, strict=False)) or all(map(_is_same, now, sent, strict=False))
        )
    if isinstance(sent, dict) and isinstance(now, Mapping):
        return _is_same([*now], [*sent]) and _is_same([*now.values()], [*sent.values()])
    with suppress(Exception):  # `==` is the user's code
        # A datetime without an annotation arrives in UTC, and one in a zone without a key has only its offset.
        if isinstance(sent, datetime) and type(sent.tzinfo) is timezone and now.tzinfo != sent.tzinfo:
            return not now - sent and (sent.tzinfo is UTC or now.utcoffset() == sent.utcoffset())
        if type(now) is not type(sent) or isinstance(now, (set, frozenset)):
            return bool(now == sent or (now != now and sent != sent))  # noqa: PLR0124 - NaN, as in an array
        return bool(now == sent) and repr(now) == repr(sent)  # equal decimals may have other digits
    return False


def _is_part(now: Any, sent: Any) -> bool:
    """Return whether ``now`` is the sent value without some keys of its dicts."""
    if type(now) is type(sent) is dict:
        return all(key in sent and _is_part(part, sent[key]) for key, part in now.items())
    if type(now) is type(sent) and type(now) in _SEQUENCES:
        return len(now) == len(sent) and all(map(_is_part, now, sent, strict=False))
    return type(now) is type(sent) and _is_same(now, sent)
