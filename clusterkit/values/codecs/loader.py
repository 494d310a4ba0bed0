"""Builds a dataclass object or a model from the fields that were sent or stored. Every reader uses `load_object`.

Validators and ``__post_init__`` run again, because they may refuse the object, fill in what is missing, and set
attributes that are not fields. But they have already processed the sender's object, so whatever they change in a field
that arrived with its annotated type is undone, also inside the field's lists, dicts and objects. They therefore
convert only the fields that are missing or have another type.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from typing import Any

from clusterkit.values.codecs.base import PLAIN, SCALARS, Codec, SavedMessage, Tagged
from clusterkit.values.hints import is_typed_dict, required_keys
from clusterkit.values.records import KEEPING, Record, is_record, record_of

Build = Callable[[dict[str, Any]], Any]
_SEQUENCES = (list, tuple)


def load_object(
    record: Record, build: Build, values: dict[str, Any], trees: Mapping[str, Any], codecs: Mapping[str, Codec]
) -> Any:
    """Return ``build(values)`` with the values that were sent. Raises `Mismatch`.

    ``trees`` are the fields as they arrived, before ``codecs`` unpacked them.
    """
    if not record.has_hooks:
        return build(values)
    keeps_keys = KEEPING.get() is not None and record.keeps_unknown
    sent = {name: value for name, value in values.items() if _fits(trees[name], codecs.get(name, PLAIN))}
    contents = [content for name, value in sent.items() for content in _contents(value, trees[name])]

    made = build(dict(values))  # a validator may change its input

    for part, content in contents:
        _put_back(part, content)
    for name, now in record.peek(made).items() if isinstance(made, record.kind) else ():
        if name in sent:
            if not _is_converted(now, sent[name]):
                record.replace(made, name, sent[name])
        elif name in values and keeps_keys and _is_part(now, values[name]):
            record.replace(made, name, values[name])  # pydantic has only dropped the unknown keys of typed dicts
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


def _contents(value: Any, tree: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each mutable part of a value with a shallow copy of its content. An object has only its sent fields."""
    if type(value) in SCALARS:
        return
    if isinstance(tree, Tagged):
        tree = tree.value[1] if tree.tag == "map" else tree.value

    if is_record(type(value)):
        fields = record_of(type(value)).peek(value)
        trees = tree if type(tree) is dict else fields
        yield value, (fields := {name: part for name, part in fields.items() if name in trees})
        for name, part in fields.items():
            yield from _contents(part, trees[name])
    elif isinstance(value, (list, dict, set, bytearray, _array_class())):
        yield value, copy(value)

    if not SCALARS.issuperset(map(type, elements := _elements(value))):
        for element, inner in zip(elements, _elements(tree) or elements, strict=False):
            yield from _contents(element, inner)


def _array_class() -> Any:
    return getattr(sys.modules.get("numpy"), "ndarray", ())


def _elements(value: Any) -> Any:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, _SEQUENCES) else ()


def _put_back(part: Any, content: Any) -> None:
    if is_record(type(part)):
        record = record_of(type(part))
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
