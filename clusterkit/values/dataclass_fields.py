"""Reads the fields of a dataclass object, and builds an object from fields.

An object is built without ``__init__`` and ``__setattr__``: its fields are set, then ``__post_init__`` runs. If that
raises, the object is refused.
"""

from collections.abc import Callable
from dataclasses import MISSING, Field, fields
from typing import Any

from clusterkit.values.field_checks import Mismatch, shown

MESSAGE_MARK = "__clusterkit_message__"  # on a class marked with `message`
_MAX_REASON = 1024


def is_buildable(cls: type[Any]) -> bool:
    """Whether objects can be built from their fields alone: a dataclass without `InitVar` and without ``__new__``."""
    new: object = cls.__new__
    if "__dataclass_fields__" not in vars(cls) or new is not object.__new__:
        return False
    return not any(is_init_var(field) for field in vars(cls)["__dataclass_fields__"].values())


def is_init_var(field: Any) -> bool:
    """Whether a field is an `InitVar`, whose value no object keeps."""
    return repr(getattr(field, "_field_type", None)) == "_FIELD_INITVAR"  # the standard library has no public test


def summary(error: Exception) -> str:
    """Describe an error from user code in one line. Never raises."""
    try:
        return f"{type(error).__name__}: {error}"[:_MAX_REASON]
    except Exception:  # noqa: BLE001 - a user's __str__ may raise anything
        return type(error).__name__


class Fields:
    """The fields of one dataclass. ``home`` is its name in errors."""

    __slots__ = ("_all", "_cls", "_home", "_post_init", "names")

    def __init__(self, cls: type[Any], home: str) -> None:
        self._cls = cls
        self._home = home
        self._all: tuple[Field[Any], ...] = fields(cls)
        self._post_init: Callable[[Any], object] | None = getattr(cls, "__post_init__", None)
        self.names = tuple(field.name for field in self._all)

    def read(self, value: Any) -> dict[str, Any]:
        """Return the unchecked fields of an object; raises `Mismatch` for a field that cannot be read."""
        values = {}
        for field in self._all:
            try:
                values[field.name] = getattr(value, field.name)
            except Exception as error:
                raise Mismatch(f"cannot be read: {summary(error)}", f".{field.name}") from error
        return values

    def sift(self, values: dict[str, Any]) -> None:
        """Remove unknown fields that are None; raises `Mismatch` for any other unknown field."""
        for name in [key for key in values if key not in self.names]:
            if values.pop(name) is not None:
                raise Mismatch(f"{self._home} has no field {shown(name)} on this node")

    def build(self, values: dict[str, Any]) -> Any:
        """Build an object from known fields, with defaults for missing ones; raises `Mismatch`."""
        try:
            if len(values) < len(self._all):
                self._fill(values)
            made = object.__new__(self._cls)
            for name, value in values.items():
                object.__setattr__(made, name, value)
            if self._post_init is not None:
                self._post_init(made)
        except Mismatch:
            raise
        except Exception as error:
            raise Mismatch(f"{self._home} refused the fields: {summary(error)}") from error
        return made

    def _fill(self, values: dict[str, Any]) -> None:
        """Add the defaults of missing fields. ``__post_init__`` sets those with ``init=False`` and no default."""
        for field in self._all:
            if field.name in values:
                continue
            if field.default is not MISSING:
                values[field.name] = field.default
            elif field.default_factory is not MISSING:
                values[field.name] = field.default_factory()
            elif field.init:
                raise Mismatch(f"{self._home} lacks its field {field.name!r}")
