"""Tells whether the types in an annotation have changed since a state was saved.

Checksums are stored, so nothing here may change what it computes.

The `checksum` of an annotation covers the module and the name of each type in it. As a test for changes it fails in two
ways, which this module corrects:

- It changes when a class moves to another module. `is_moved` recognizes that.
- It does not change with the definition of a `TypedDict`, a `NewType` or an alias. `definitions_checksum` does.
"""

import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain, islice, product
from typing import Any, NewType, get_args, get_origin
from zlib import crc32

from clusterkit.base.stored_names import as_in_checksums
from clusterkit.core.values.hints import (
    class_hints,
    is_alias,
    is_typed_dict,
    required_keys,
    walk,
    without_modules,
)
from clusterkit.core.values.message_types import type_of_class
from clusterkit.core.values.records import is_record, record_of

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
_MAX_GUESSES = 5_000  # for one annotation, of about a microsecond each


def field_hints(cls: Any) -> dict[str, Any]:
    """Return the annotations of the fields of a dataclass or a pydantic model."""
    marked = type_of_class(cls)
    return record_of(cls if marked is None else marked.form).hints()


def _shape_of(cls: Any) -> dict[str, int]:
    return {name: checksum(hint) for name, hint in field_hints(cls).items()}


shape_of: Callable[[type], dict[str, int]] = lru_cache(maxsize=1024)(_shape_of)
"""Return the checksums of the fields of a dataclass or a pydantic model."""


def checksum(hint: Any) -> int:
    """Return a checksum of an annotation. Every release must compute the same checksum."""
    return crc32(text_of_hint(hint).encode())


def text_of_hint(hint: Any) -> str:
    """Describe an annotation, with the fields of named tuples, which are saved without names."""
    return as_in_checksums(_ADDRESS.sub("", repr(hint) + "".join(_tuple_fields(hint, set()))))


def _tuple_fields(hint: Any, seen: set[type]) -> Iterator[str]:
    parts = get_args(hint)
    if isinstance(hint, type) and issubclass(hint, tuple) and hint not in seen:
        seen.add(hint)
        hints = class_hints(hint)
        parts = tuple(hints.get(name) for name in getattr(hint, "_fields", ()))
        yield from map(repr, parts)
    for part in parts:
        yield from _tuple_fields(part, seen)


def _is_definition(kind: Any) -> bool:
    return is_typed_dict(kind) or isinstance(kind, NewType) or is_alias(kind)


def _parts(kind: Any) -> dict[str, Any]:
    """Return the annotations inside a named type."""
    with suppress(Exception):  # a name in them may be undefined
        if not isinstance(kind, type):
            return {"": kind.__supertype__ if isinstance(kind, NewType) else kind.__value__}
        if is_record(kind):
            return field_hints(kind)
        if is_typed_dict(kind) or issubclass(kind, tuple):
            return class_hints(kind)
    return {}


def named_types(hint: Any) -> list[Any]:
    """Return the program's own types in an annotation, and in the fields and definitions of those types."""
    kinds = [get_origin(part) or part for part in walk(hint, _inside)]
    distinct = {id(kind): kind for kind in kinds}.values()
    return [kind for kind in distinct if _is_definition(kind) or (isinstance(kind, type) and not _is_standard(kind))]


def _inside(kind: Any) -> Iterable[Any]:
    return _parts(kind).values() if isinstance(kind, type) or _is_definition(kind) else ()


def _is_standard(kind: type) -> bool:
    return str(kind.__module__).partition(".")[0] in sys.stdlib_module_names


def is_moved(hint: Any, text: str, saved: int | None, modules: Collection[str]) -> bool:
    """Return whether the checksum ``saved`` can be explained by types of the annotation ``hint`` having moved.

    That is so if ``saved`` would be the checksum of the annotation's ``text`` with its types in other modules.
    """
    names = {(kind.__module__, getattr(kind, "__qualname__", kind.__name__)) for kind in named_types(hint)}
    return saved is not None and _is_moved(text, saved, tuple(sorted(names)), tuple(sorted(modules)))


@lru_cache(maxsize=1024)
def _is_moved(text: str, saved: int, types: tuple[tuple[str, str], ...], modules: tuple[str, ...]) -> bool:
    names = {f"{module}.{name}": (module, name) for module, name in types if f"{module}.{name}" in text}
    if not names:
        return False
    pieces = re.split(rf"(?<![\w.])({'|'.join(map(re.escape, names))})(?![\w.])", text)
    used = [names[piece] for piece in pieces[1::2]]
    homes = list(dict.fromkeys(module for module, _ in used))
    by_module = (  # usually the types of a module have moved together, so try that first
        [former[homes.index(module)] for module, _ in used] for former in product(*((home, *modules) for home in homes))
    )
    by_type = product(*((module, *modules) for module, _ in used))
    for former in islice(chain(by_module, by_type), _MAX_GUESSES):
        pieces[1::2] = [f"{module}.{name}" for module, (_, name) in zip(former, used, strict=True)]
        if crc32("".join(pieces).encode()) == saved:
            return True
    return False


def definitions_checksum(hint: Any) -> int | None:
    """Return a checksum of the typed dicts, new types and aliases in an annotation, or None if it has none."""
    described = [
        (kind.__name__, name, without_modules(text_of_hint(part)), is_typed_dict(kind) and name in required_keys(kind))
        for kind in named_types(hint)
        if _is_definition(kind)
        for name, part in _parts(kind).items()
    ]
    return crc32(repr(sorted(described)).encode()) if described else None
