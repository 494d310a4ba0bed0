"""`dataclass`, as in the standard library, made quickly: the package has some 150 small classes.

The standard decorator compiles six methods for each class, which took half the time of ``import clusterkit.node``. For
``@dataclass(frozen=True, slots=True)`` this one compiles ``__init__`` at once, and ``__eq__`` and ``__hash__`` when they are first
called; all classes share the others. What differs from that plain case goes to the standard decorator: other options, a
dataclass as base, no docstring, a field with options besides its default. Type checkers see the standard decorator.

>>> @dataclass(frozen=True, slots=True)
... class Point:
...     "A point."
...     x: int
...     y: int = 0
>>> Point(1), Point(1) == Point(1, 0)
(Point(x=1, y=0), True)
"""

import dataclasses
from collections.abc import Callable, Mapping
from reprlib import recursive_repr
from typing import TYPE_CHECKING, Any

__all__ = ["dataclass"]


class _Factory:
    """The default of a parameter whose value a factory makes."""

    def __repr__(self) -> str:
        return "<factory>"


_FACTORY: Any = _Factory()
_PLAIN = {"init": True, "repr": True, "hash": None, "compare": True, "kw_only": dataclasses.MISSING}


def _is_plain(cls: type[Any]) -> bool:
    """Return whether this module can make the class."""
    return (
        cls.__doc__ is not None
        and not any(dataclasses.is_dataclass(base) for base in cls.__bases__)
        and all(
            getattr(field, option) is usual
            for field in vars(cls).values()
            if isinstance(field, dataclasses.Field)
            for option, usual in _PLAIN.items()
        )
    )


def _make(cls: type[Any]) -> type[Any]:
    """Make a frozen dataclass with slots."""
    if not _is_plain(cls):
        return dataclasses.dataclass(frozen=True, slots=True)(cls)
    made: Any = dataclasses.dataclass(init=False, repr=False, eq=False, slots=True)(cls)
    made.__dataclass_params__.frozen = True  # a frozen subclass needs a frozen base
    fields = dataclasses.fields(made)
    names = [field.name for field in fields]
    methods = {"__repr__": _repr, "__getstate__": _get_state, "__setstate__": _set_state}
    methods |= {"__init__": _init(made, fields), **_comparison(made, names), **_protection(made, names)}
    for name, method in methods.items():
        if vars(made).get(name) is None:  # Python sets `__hash__` to None in a class with an `__eq__` of its own
            setattr(made, name, method)
    return made  # type: ignore[no-any-return]


def _compiled(cls: type[Any], name: str, text: str, values: Mapping[str, Any]) -> Callable[..., Any]:
    made: dict[str, Any] = {"__name__": cls.__module__, **values}
    exec(text, made)  # noqa: S102 - as the standard decorator does
    method: Callable[..., Any] = made[name]
    method.__qualname__ = f"{cls.__qualname__}.{name}"
    return method


def _init(cls: type[Any], fields: tuple["dataclasses.Field[Any]", ...]) -> Callable[..., None]:
    values: dict[str, Any] = {"_factory": _FACTORY}
    parameters, lines = ["self"], []
    for field in fields:
        name = value = field.name
        values[f"_set_{name}"] = vars(cls)[name].__set__  # of the slot: past `__setattr__`
        if field.default is not dataclasses.MISSING:
            values[f"_default_{name}"] = field.default
            parameters.append(f"{name}=_default_{name}")
        elif field.default_factory is not dataclasses.MISSING:
            values[f"_make_{name}"] = field.default_factory
            parameters.append(f"{name}=_factory")
            value = f"_make_{name}() if {name} is _factory else {name}"
        else:
            parameters.append(name)
        lines.append(f" _set_{name}(self, {value})")
    lines.append(" self.__post_init__()" if hasattr(cls, "__post_init__") else " return")
    method = _compiled(cls, "__init__", "\n".join([f"def __init__({', '.join(parameters)}):", *lines]), values)
    method.__annotations__ = {field.name: field.type for field in fields} | {"return": None}
    return method


def _comparison(cls: type[Any], names: list[str]) -> dict[str, Callable[..., Any]]:
    """Return methods that compile themselves at their first call."""

    def values(of: str) -> str:
        return f"({''.join(f'{of}.{name},' for name in names)})"

    def equal(self: Any, other: object) -> Any:
        lines = f" if other.__class__ is self.__class__:\n  return {values('self')} == {values('other')}"
        method = _compiled(cls, "__eq__", f"def __eq__(self, other):\n{lines}\n return NotImplemented", {})
        cls.__eq__ = method
        return method(self, other)

    def hashed(self: Any) -> Any:
        method = _compiled(cls, "__hash__", f"def __hash__(self):\n return hash({values('self')})", {})
        cls.__hash__ = method
        return method(self)

    return {"__eq__": equal, "__hash__": hashed}


def _protection(cls: type[Any], names: list[str]) -> dict[str, Callable[..., Any]]:
    """Return the methods that refuse changes; a subclass that is no dataclass may have attributes of its own."""

    def refuse_set(self: Any, name: str, value: object) -> None:
        if type(self) is cls or name in names:
            raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")
        super(cls, self).__setattr__(name, value)

    def refuse_delete(self: Any, name: str) -> None:
        if type(self) is cls or name in names:
            raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")
        super(cls, self).__delattr__(name)

    return {"__setattr__": refuse_set, "__delattr__": refuse_delete}


@recursive_repr()
def _repr(self: Any) -> str:
    values = ", ".join(f"{field.name}={getattr(self, field.name)!r}" for field in dataclasses.fields(self))
    return f"{self.__class__.__qualname__}({values})"


def _get_state(self: Any) -> list[Any]:
    return [getattr(self, field.name) for field in dataclasses.fields(self)]


def _set_state(self: Any, state: list[Any]) -> None:
    for field, value in zip(dataclasses.fields(self), state, strict=True):
        object.__setattr__(self, field.name, value)


if TYPE_CHECKING:
    from dataclasses import dataclass
else:

    def dataclass(cls=None, /, **options):  # noqa: ANN001, ANN003, ANN201 - checkers see the other one
        """Make a dataclass, as `dataclasses.dataclass` does."""
        if cls is None and options == {"frozen": True, "slots": True}:
            return _make
        return dataclasses.dataclass(cls, **options)
