"""Tells whether the types in an annotation have changed since a state was saved. This module is pure.

The checksum of an annotation (`clusterkit.keyed.fields.saved_values.checksum`) covers the module and the name of each type in
it. Earlier releases compare it too, so it must stay as it is. It is wrong in two ways, which are corrected here:

- It changes when a class moves to another module. `is_moved` recognizes that.
- It does not change with the definition of a `TypedDict`, a `NewType` or an alias. `definitions_checksum` does.
"""

import re
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from itertools import chain, islice, product
from typing import Any, NewType, NotRequired, Required, get_args, get_origin, get_type_hints
from zlib import crc32

from clusterkit.keyed.fields.saved_values import field_hints, text_of_hint
from clusterkit.values.annotations import hints_of, is_typed_dict, names_in, without_modules
from clusterkit.values.codecs.base import Codec, Tagged
from clusterkit.values.codecs.containers import SetCodec, TypedDictCodec
from clusterkit.values.codecs.objects import ObjectCodec, is_model
from clusterkit.values.codecs.singles import PlainCodec
from clusterkit.values.field_checks import Mismatch, shown
from clusterkit.values.message_types import type_of_class
from clusterkit.values.stored import SavedMessage, parts_of

_MAX_GUESSES = 5_000  # for one annotation, of about a microsecond each


def _is_definition(kind: Any) -> bool:
    return is_typed_dict(kind) or isinstance(kind, NewType) or type(kind).__name__ == "TypeAliasType"


def _parts(kind: Any) -> dict[str, Any]:
    """Return the annotations inside a named type."""
    with suppress(Exception):  # a name in them may be undefined
        if not isinstance(kind, type):
            return {"": kind.__supertype__ if isinstance(kind, NewType) else kind.__value__}
        if is_dataclass(kind) or is_model(kind):
            return field_hints(kind)
        if is_typed_dict(kind) or issubclass(kind, tuple):
            return hints_of(kind, names_in(kind))
    return {}


def named_types(hint: Any) -> list[Any]:
    """Return the program's own types in an annotation, and in the annotations inside those."""
    found: list[Any] = []
    hints = [hint]
    for part in hints:
        kind = get_origin(part) or part
        hints += get_args(part)
        if (isinstance(kind, type) or _is_definition(kind)) and not any(kind is other for other in found):
            found.append(kind)
            hints += _parts(kind).values()
    return [kind for kind in found if _is_definition(kind) or _package(kind) not in sys.stdlib_module_names]


def _package(kind: Any) -> str:
    return str(kind.__module__).partition(".")[0]


def is_moved(hint: Any, text: str, saved: int | None, modules: Collection[str]) -> bool:
    """Return whether ``saved`` would be the checksum of an annotation's ``text`` if its types were in other modules."""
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


@lru_cache(maxsize=1024)
def required_keys(kind: Any) -> frozenset[str]:
    """Return the required keys of a `TypedDict`. Its own attribute misses `NotRequired` in quoted annotations."""
    keys = set(kind.__required_keys__)
    with suppress(Exception):  # a name may be undefined
        for name, hint in get_type_hints(kind, localns=names_in(kind), include_extras=True).items():
            if get_origin(hint) is NotRequired:
                keys.discard(name)
            elif get_origin(hint) is Required:
                keys.add(name)
    return frozenset(keys)


def check_fit(tree: Any, codec: Codec, *, allows_unknown: bool) -> None:
    """Raise `Mismatch` unless a tree has the type of an annotation, with all required keys of its typed dicts."""
    failures = []
    for choice in codec.choices(tree):
        try:
            return _check_choice(tree, choice, allows_unknown=allows_unknown)
        except Mismatch as error:
            failures.append(error)
    raise max(failures, key=lambda error: len(error.path))


def _check_choice(tree: Any, codec: Codec, *, allows_unknown: bool) -> None:
    if (parts := parts_of(tree, codec)) is None or not _has_outline(tree, codec):
        marked = type_of_class(codec.kinds[0]) if isinstance(codec, PlainCodec) else None
        if not (codec.matches(tree) or (marked and type(tree) is SavedMessage and tree.tag == marked.name)):
            raise Mismatch("the saved value does not have the type of the annotation")
        return
    is_object = isinstance(codec, ObjectCodec)
    for place, part, inner in parts:
        try:
            if part is not None or not is_object:  # None is a common default, whatever the annotation says
                check_fit(part, inner, allows_unknown=allows_unknown)
        except Mismatch as error:
            error.put_under(f".{place}" if is_object else f"[{shown(place) if type(place) is str else place}]")
            raise
    if isinstance(codec, TypedDictCodec):
        for problem in _key_problems(tree, codec, allows_unknown=allows_unknown):
            raise Mismatch(problem)


def _has_outline(tree: Any, codec: Codec) -> bool:
    if isinstance(codec, SetCodec):
        return codec.matches(Tagged(tree.tag, []))
    return isinstance(codec, TypedDictCodec) or codec.matches_shallowly(tree)


def _key_problems(tree: dict[str, Any], codec: TypedDictCodec, *, allows_unknown: bool) -> Iterator[str]:
    for key in sorted(required_keys(codec.kind) - tree.keys()):
        yield f"the saved {codec.kind.__name__} lacks the key {key!r}"
    for key in () if allows_unknown else sorted(tree.keys() - codec.places.keys()):
        yield f"{codec.kind.__name__} has no key {shown(key)}"
