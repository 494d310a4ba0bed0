"""Reads annotations from functions and classes, and walks through their parts."""

import re
import sys
import types
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import FunctionType
from typing import Any, NotRequired, Required, TypeVar, get_args, get_origin, get_type_hints

V = TypeVar("V")  # the value in the library's generic classes, such as `Item`; it is checked like `Any`


def walk(hint: Any, inside: Callable[[Any], Iterable[Any]]) -> Iterator[Any]:
    """Yield an annotation and all its parts, breadth first. Stored checksums depend on this order.

    ``inside`` returns the annotations within a class or an alias. It is called once for each class or alias, after that
    part has been yielded.

    >>> list(walk(dict[str, list[int]], inside=lambda kind: ()))[1:]
    [<class 'str'>, list[int], <class 'int'>]
    """
    waiting, seen = [hint], set()
    for part in waiting:
        yield part
        waiting += get_args(part)
        kind = get_origin(part) or part
        if id(kind) not in seen:
            seen.add(id(kind))
            waiting += inside(kind)


def is_alias(kind: Any) -> bool:
    """Return whether something is the result of a ``type`` statement, or of its form in ``typing_extensions``."""
    return type(kind).__name__ == "TypeAliasType"


def is_named_tuple(kind: type) -> bool:
    """Return whether a class is a named tuple."""
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def names_in(cls: type) -> dict[str, Any]:
    """Return the extra names that a class's annotations may use: the class itself and its type variables."""
    return {cls.__name__: cls} | {variable.__name__: variable for variable in getattr(cls, "__type_params__", ())}


def is_typed_dict(kind: Any) -> bool:
    """Return whether a class is a `TypedDict`, also of ``typing_extensions``."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__required_keys__")


def without_modules(annotation: str) -> str:
    """Return the text of an annotation without module names, so that it stays the same when a type moves.

    >>> without_modules("list[shop.models.Line] | None")
    'list[Line] | None'
    """
    return re.sub(r"(?:(?:[^\W\d]\w*|<locals>)\.)+", "", annotation)


def hints_of(owner: Any, names: Mapping[str, Any], *, include_extras: bool = False) -> dict[str, Any]:
    """Return the resolvable annotations of a function or class. ``names`` are added to its module's names."""
    names = dict(names)
    try:
        return get_type_hints(owner, localns=names, include_extras=include_extras)
    except Exception:  # noqa: BLE001 - a quoted annotation may be any expression
        hints: dict[str, Any] = {}
    for base in reversed(owner.__mro__) if isinstance(owner, type) else [owner]:
        for name, annotation in written_annotations(base).items():
            hints.pop(name, None)
            hints.update(_one_hint(base, name, annotation, names, include_extras))
    return hints


def class_hints(cls: type) -> dict[str, Any]:
    """Return the resolvable annotations of a class and its bases."""
    return hints_of(cls, names_in(cls))


@lru_cache(maxsize=1024)
def required_keys(kind: Any) -> frozenset[str]:
    """Return the required keys of a `TypedDict`. ``__required_keys__`` misses `NotRequired` in quoted annotations."""
    keys = set(kind.__required_keys__)
    with suppress(Exception):  # a name may be undefined
        for name, hint in get_type_hints(kind, localns=names_in(kind), include_extras=True).items():
            if get_origin(hint) is NotRequired:
                keys.discard(name)
            elif get_origin(hint) is Required:
                keys.add(name)
    return frozenset(keys)


def unresolved_in(owner: Any, names: Mapping[str, Any]) -> dict[str, str]:
    """Describe the annotations that `hints_of` leaves out, by the name of their parameter or field."""
    hints, bases = hints_of(owner, names), reversed(owner.__mro__) if isinstance(owner, type) else [owner]
    return {
        name: f"the annotation `{name}: {getattr(hint, '__forward_arg__', hint)}` of {owner.__qualname__}"
        for base in bases
        for name, hint in written_annotations(base).items()
        if name not in hints
    }


def written_annotations(owner: Any) -> dict[str, Any]:
    """Return the annotations written on a function or class. Unknown names become references."""
    return get_annotations(owner, format=Format.FORWARDREF)


def _one_hint(owner: Any, name: str, annotation: Any, names: dict[str, Any], include_extras: bool) -> dict[str, Any]:
    module = vars(sys.modules.get(owner.__module__, types))
    alone = FunctionType(_one_hint.__code__, {})
    alone.__annotations__ = {name: annotation}
    try:
        return get_type_hints(alone, module, names, include_extras)
    except Exception:  # noqa: BLE001 - as above
        return {}
