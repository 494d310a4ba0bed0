"""Leaves the fields that have their defaults out of a call's arguments. This module is pure.

A deploy may add an optional field to the class of an argument between a call and its repeat. Without such fields, both
calls have the same arguments. The name of a class is kept whole, because two modules may each have a ``Created``.
"""

from contextlib import suppress
from typing import Any, get_origin

from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.message_types import type_of_class


def without_defaults(value: Any) -> Any:
    """Return a value from `clusterkit.core.values.payload.convert` without the default fields of its objects."""
    if kind := type_of_class(type(value)):
        value = Tagged(kind.name, kind.tagged(kind.read(value)), source=value)
    if type(value) is Tagged:
        content = without_defaults(value.value)
        for name in _fields(value.source):
            if _has_default(value.source, name):
                content.pop(name, None)
        return Tagged(value.tag, content, value.unset)
    if isinstance(value, dict):
        return {key: without_defaults(part) for key, part in value.items()}
    return [*map(without_defaults, value)] if isinstance(value, (list, tuple)) else value


def _fields(source: Any) -> dict[str, Any]:
    return getattr(source, "__dataclass_fields__", None) or getattr(source, "__pydantic_fields__", {})


def _has_default(source: Any, name: str) -> bool:
    """Return whether a field has its default. No factory is called, so only a class counts as one."""
    with suppress(Exception):  # `==` may raise, or have no truth value
        field, value = _fields(source)[name], getattr(source, name)
        if (get_origin(field.default_factory) or field.default_factory) is type(value):
            return all(_has_default(value, inner) for inner in _fields(value)) if _fields(value) else not value
        return isinstance(field.default, type(value)) and bool(value == field.default)
    return False
