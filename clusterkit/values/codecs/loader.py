"""Builds a dataclass object or a model from the fields that were sent or stored. Every reader uses `load_object`.

Validators and ``__post_init__`` run again, because they may refuse the object, fill in what is missing, and set
attributes that are not fields. But they have already processed the sender's object, so whatever they change in a field
that arrived with its annotated type is undone, also inside the field's lists, dicts and objects. They therefore
convert only the fields that are missing or have another type.
"""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from functools import lru_cache
from typing import Any

from clusterkit.values.codecs.base import PLAIN, SCALARS, Codec, SavedMessage, Tagged
from clusterkit.values.hints import is_typed_dict, required_keys
from clusterkit.values.records import KEEPING, Record, is_record, record_of

Build = Callable[[dict[str, Any]], Any]
_Content = tuple[Any, Any, Record | None]  # a mutable part, a shallow copy of its content, and its record if it has one
_SEQUENCES = (list, tuple)


def load_object(
    record: Record, build: Build, values: dict[str, Any], trees: Mapping[str, Any], codecs: Mapping[str, Codec]
) -> Any:
    """Return ``build(values)`` with the values that were sent. Raises `Mismatch`.

    ``trees`` are the fields as they arrived, before ``codecs`` unpacked them.
    """
    if not record.has_hooks:
        return build(values)
    contents: list[_Content] = []
    for name, value in values.items():
        if type(value) not in SCALARS and _fits(trees[name], codecs.get(name, PLAIN)):
            _remember(value, trees[name], contents)

    made = build(dict(values))  # a validator may change its input

    for part, content, its_record in contents:
        _put_back(part, content, its_record)
    for name, now in record.peek(made).items() if isinstance(made, record.kind) else ():
        if (sent := values.get(name, now)) is now or _is_converted(now, sent):
            continue
        if _fits(trees[name], codecs.get(name, PLAIN)):
            record.replace(made, name, sent)
        elif KEEPING.get() is not None and record.keeps_unknown and _is_part(now, sent):
            record.replace(made, name, sent)  # pydantic has only dropped the unknown keys of typed dicts
    return made


def _fits(tree: Any, codec: Codec) -> bool:
    """Return whether a value arrived with the annotated type. The fields of an object have their own loading."""
    if type(tree) in SCALARS and not codec.parts:
        return codec.matches(tree) and (not codec.literals or tree in codec.literals)
    return type(tree) is SavedMessage or any(_fits_choice(tree, choice) for choice in codec.choices(tree))


def _fits_choice(tree: Any, codec: Codec) -> bool:
    if not codec.matches_shallowly(tree) or (codec.literals and tree not in codec.literals):
        return False
    if is_typed_dict(kind := getattr(codec, "kind", None)) and not required_keys(kind) <= tree.keys():
        return False
    return not codec.parts or all(_fits(part, inner) for _, part, inner in codec.children(tree) or ())


@lru_cache(maxsize=1024)
def _record_or_none(kind: type) -> Record | None:
    return record_of(kind) if is_record(kind) else None


def _remember(value: Any, tree: Any, contents: list[_Content]) -> None:
    """Add the mutable parts of a value to ``contents``. The content of an object has only the fields that were sent."""
    if isinstance(tree, Tagged):
        tree = tree.value[1] if tree.tag == "map" else tree.value
    kind: Any = type(value)
    if (record := _record_or_none(kind)) is not None:
        fields = record.peek(value)
        trees = tree if type(tree) is dict else fields
        contents.append((value, fields := {name: part for name, part in fields.items() if name in trees}, record))
        parts, inner_trees = fields.values(), map(trees.get, fields)
    else:
        if isinstance(value, list | dict | set | bytearray) or isinstance(value, _array_class()):
            contents.append((value, copy(value), None))
        parts = _elements(value)
        inner_trees = _elements(tree) or parts

    for part, inner in zip(parts, inner_trees, strict=False) if not SCALARS.issuperset(map(type, parts)) else ():
        if type(part) not in SCALARS:
            _remember(part, inner, contents)


def _array_class() -> Any:
    return getattr(sys.modules.get("numpy"), "ndarray", ())


def _elements(value: Any) -> Any:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, _SEQUENCES) else ()


def _put_back(part: Any, content: Any, record: Record | None) -> None:
    if record is not None:
        for name, now in record.peek(part).items():
            if content.get(name, now) is not now:
                record.replace(part, name, content[name])
    elif isinstance(part, dict | set):
        part.clear()
        part.update(content)
    else:
        with suppress(ValueError, IndexError):  # an array that is now read-only, or has no dimension
            part[:] = content


def _is_converted(now: Any, sent: Any) -> bool:
    """Return whether ``now`` is the sent value, perhaps with classes that do not travel, as a tuple for `Sequence`."""
    if now is sent:
        return True
    if isinstance(now, (*_SEQUENCES, _array_class())) and isinstance(sent, _SEQUENCES):
        return len(now) == len(sent) and all(map(_is_converted, now, sent))
    if isinstance(now, Mapping) and isinstance(sent, Mapping):
        return _is_converted([*now.items()], [*sent.items()])
    with suppress(Exception):  # `==` is the user's code
        return bool(now == sent) and (type(now) is not type(sent) or repr(now) == repr(sent))
    return False


def _is_part(now: Any, sent: Any) -> bool:
    """Return whether ``now`` is the sent value without some keys of its dicts."""
    if type(now) is type(sent) is dict:
        return all(key in sent and _is_part(part, sent[key]) for key, part in now.items())
    if type(now) is type(sent) and type(now) in _SEQUENCES:
        return len(now) == len(sent) and all(map(_is_part, now, sent))
    return type(now) is type(sent) and _is_converted(now, sent)
