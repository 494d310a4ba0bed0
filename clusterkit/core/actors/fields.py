"""The initial values of an actor's annotated fields, such as ``items: list[str]``, however the actor is started."""

from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from copy import deepcopy
from dataclasses import MISSING, Field, fields, is_dataclass
from functools import partial
from inspect import getattr_static, isfunction
from types import UnionType
from typing import Any, ClassVar, Final, Union, get_args, get_origin

from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.hints import hints_of, names_in
from clusterkit.errors import ConfigError

NOT_STATE_HINT = "if it is not state, begin its name with _"
_DATA_MODULES = ("builtins.", "collections.", "datetime.", "decimal.", "fractions.", "clusterkit.clocks.")


def fill_fields(actor: Any) -> None:
    """Give an empty value to each annotated field that has no value. Class attributes stay shared, as in any class.

    The fields of an actor by key are already set when this function is called.
    """
    cls = type(actor)
    if (empty := vars(cls).get("_clusterkit_empty_fields")) is None:
        defaults = {} if hasattr(cls, "__getattr__") else plain_defaults(cls, ["key"])
        empty = cls._clusterkit_empty_fields = [item for item in defaults.items() if not hasattr(cls, item[0])]
    for name, make in empty:
        if not hasattr(actor, name):
            object.__setattr__(actor, name, make())


def plain_defaults(cls: type, reserved: Collection[str]) -> dict[str, Callable[[], Any]]:
    """Return a factory for each annotated field that has no value in the class, or whose value is a container.

    The class may be an ordinary actor, which can annotate anything, so only plain data is created.
    """
    defaults = {}
    for name, hint in hints_of(cls, names_in(cls)).items():
        if name.startswith("_") or name in reserved or is_constant(hint):
            continue
        is_container = isinstance(getattr(cls, name, None), (list, dict, set))
        if is_container or (not hasattr(cls, name) and _is_plain_data(get_origin(hint) or hint)):
            with suppress(Exception):
                make = default_of(cls, name, hint)
                make()  # a container may hold something that cannot be copied
                defaults[name] = make
    return defaults


def _is_plain_data(kind: Any) -> bool:
    """Return whether calling a class without arguments runs none of the program's code and acquires nothing."""
    if not (isinstance(kind, type) and is_dataclass(kind)) or kind.__module__.startswith(_DATA_MODULES):
        return f"{getattr(kind, '__module__', '')}.".startswith(_DATA_MODULES) or kind in (Any, Union, UnionType)
    code = getattr(getattr_static(kind, "__init__"), "__code__", None)
    is_generated = code is not None and code.co_filename == "<string>" and not hasattr(kind, "__post_init__")
    factories = [field.default_factory for field in fields(kind) if field.default_factory is not MISSING]
    return is_generated and all(isinstance(factory, type) and _is_plain_data(factory) for factory in factories)


def is_constant(hint: Any) -> bool:
    """Return whether an annotation marks a constant, which is not a field."""
    return (get_origin(hint) or hint) in (ClassVar, Final)


def default_of(cls: type, name: str, hint: Any) -> Callable[[], Any]:
    """Return a factory for a field's initial value: a copy of the class attribute, None, or an empty value."""
    if isinstance(getattr(cls, name, None), Field):
        raise ConfigError(f"{cls.__name__}.{name} needs no field(): use a plain default, which each actor copies")
    if hasattr(cls, name) and not isfunction(getattr(cls, name)):  # a field may hide a method of GenServer
        return partial(deepcopy, getattr(cls, name))
    kind = get_origin(hint) or hint
    if kind is Any or (kind in (Union, UnionType) and type(None) in get_args(hint)):
        return type(None)
    make: Callable[[], Any] = partial(codec_of(hint).unpack, {}) if kind is defaultdict else kind
    try:
        make()
    except Exception as error:  # any class may be annotated
        raise ConfigError(f"{cls.__name__}.{name} needs a default value; {NOT_STATE_HINT}") from error
    return make
