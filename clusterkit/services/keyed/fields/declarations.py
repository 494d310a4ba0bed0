"""Refuses a class whose attributes would lose data, or share it between keys. This module is pure.

Each public attribute must say whether it is state. An annotation in the class says so, and so does a blank value from
``__init__``, which cannot be a setting. Methods, properties and immutable constants in capitals need no annotation.
"""

from collections.abc import Callable, Collection, MutableMapping, MutableSequence, MutableSet, Sized
from datetime import timedelta
from functools import cached_property
from inspect import isfunction
from numbers import Number
from types import MemberDescriptorType
from typing import Any

from clusterkit.core.actors.fields import NOT_STATE_HINT
from clusterkit.core.values.records import is_record, record_of
from clusterkit.errors import ConfigError


def class_attributes(cls: type, hidden: str | tuple[str, ...] = "_") -> dict[str, Any]:
    """Return the attributes of a class and its bases, except those whose names begin with ``hidden``."""
    attributes = (item for base in reversed(cls.__mro__) for item in vars(base).items())
    return {name: value for name, value in attributes if not name.startswith(hidden)}


def refuse_shared(cls: type, declared: Collection[str]) -> None:
    """Raise `ConfigError` for a mutable class attribute that is not ``declared``.

    A private one is refused only if it is empty, and so is there to be filled.
    """
    for name, value in class_attributes(cls, hidden=("__", "_clusterkit_")).items():
        if name in declared or not _is_mutable(value):
            continue
        if not name.startswith("_"):
            text = f"{cls.__name__}.{name} has no annotation, so all keys would share one {type(value).__name__}"
            raise ConfigError(f"{text}: annotate it with its type if it is state, or with ClassVar if it is not")
        if is_blank(value):
            text = f"all keys would share one {type(value).__name__} as {cls.__name__}.{name}"
            raise ConfigError(f"{text}: create it in __init__, or annotate it with ClassVar if they should")


def refuse_undeclared(cls: type, sample: Any, fields: Collection[str], declared: Collection[str]) -> None:
    """Raise `ConfigError` for a public attribute of ``sample``, a new actor, that may or may not be meant as state."""
    if names := [name for name in fields if name not in declared and not is_blank(getattr(sample, name))]:
        text = f"__init__ sets {', '.join(f'{cls.__name__}.{name}' for name in names)} without an annotation"
        remedy = "annotate state in the class, and begin the name of a setting with _ so that a deploy can change it"
        raise ConfigError(f"{text}: {remedy}")

    for name, value in class_attributes(type(sample)).items():
        if name in declared or name in fields:
            continue
        if isinstance(value, MemberDescriptorType):
            raise ConfigError(
                f"the slot {cls.__name__}.{name} would not be saved: set it in __init__; {NOT_STATE_HINT}"
            )
        if isinstance(value, cached_property):
            text = f"the cached_property {cls.__name__}.{name} would not be saved: make it a field"
            raise ConfigError(f"{text}; {NOT_STATE_HINT}, or annotate it with ClassVar")
        if not (name.isupper() or callable(value) or hasattr(type(value), "__get__")):
            text = f"{cls.__name__}.{name} would not be saved: annotate it in {cls.__name__}"
            raise ConfigError(f"{text}, with its type if it is state, or with ClassVar if it is not")


def refuse_method_names(cls: type, names: Collection[str]) -> None:
    """Raise `ConfigError` if one of ``names``, which are reserved and so cannot be fields, belongs to a method."""
    for name in names:
        if any(isfunction(vars(base).get(name)) for base in cls.__mro__):
            raise ConfigError(f"{cls.__name__}.{name} cannot be saved, because actors have such a method: rename it")


def refuse_aliases(sample: Any, fields: Collection[str], create: Callable[[], Any]) -> None:
    """Raise `ConfigError` if an object that ``__init__`` gave to ``fields`` belongs to another attribute or actor."""
    owner = type(sample).__name__
    mutable = {id(value): name for name, value in vars(sample).items() if name in fields and _is_mutable(value)}
    for alias, value in vars(sample).items():
        if alias not in fields and (name := mutable.get(id(value))):
            text = f"{owner}.{alias} would keep the object that __init__ made when {name} is loaded"
            raise ConfigError(f"{text}, so changes through it would not be saved: set it in init instead")
    for value in vars(create()).values() if mutable else ():
        if name := mutable.get(id(value)):
            text = f"all keys would share one {type(value).__name__} as {owner}.{name}: copy it in __init__"
            raise ConfigError(f"{text}; {NOT_STATE_HINT}")


def is_blank(value: Any) -> bool:
    """Return whether a value is None, zero or empty, or an object whose fields all are.

    >>> [is_blank(value) for value in (None, False, 0.0, "", {}, [0], "A")]
    [True, True, True, True, True, False, False]
    """
    if is_record(type(value)):
        return all(map(is_blank, record_of(type(value)).peek(value).values()))
    if isinstance(value, (Number, timedelta)):
        return not value
    try:
        return value is None or (isinstance(value, Sized) and len(value) == 0)
    except TypeError:  # an array without dimensions
        return False


def _is_mutable(value: Any) -> bool:
    """Return whether a value is data that a handler can change in place."""
    if isinstance(value, (MutableSequence, MutableMapping, MutableSet)):
        return True
    return is_record(type(value)) and not record_of(type(value)).is_frozen
