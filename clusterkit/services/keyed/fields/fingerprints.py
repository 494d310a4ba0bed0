"""Tells cheaply that an actor's fields are unchanged, without converting them for saving. This module is pure.

msgpack walks the values, and calls back for everything that is not exactly a list, a dict or a scalar. Such a value is
replaced by a mark for its class, and its contents. An immutable value is replaced by its `id`, and the fingerprint
keeps it alive, so that no other object gets that `id`.

Equal fingerprints mean equal values of the same types. Equal values may have different fingerprints, which only costs
the time to pack them. Two changes are noticed only with the next other change: replacing `bytes` by an equal
`bytearray`, and replacing an object by an equal one that is also elsewhere in the state. A state in which a dataclass
object refers back to itself has no fingerprint, so all its fields are packed after every message.
"""

import sys
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import fields, is_dataclass
from functools import lru_cache
from inspect import getattr_static, isdatadescriptor
from itertools import chain
from operator import attrgetter, countOf
from typing import Any

import msgpack

from clusterkit.core.values.codecs.base import SCALARS, Codec
from clusterkit.core.values.codecs.objects import registered_codec
from clusterkit.core.values.codecs.singles import value_codec
from clusterkit.core.values.message_types import type_of_class
from clusterkit.core.values.records import is_model, is_simple_model

Fingerprint = tuple[dict[str, bytes], tuple[Any, ...]]
"""The bytes to compare for each field, and the objects whose ids are in them."""
Reader = Callable[[Any], Any]
_CONTAINERS = (Mapping, AbstractSet, list, tuple)
_BULK = frozenset({list, dict})
_MANY = 8
_ATTRIBUTES, _SET_FIELDS = attrgetter("__dict__"), attrgetter("__pydantic_fields_set__")
_EXTRAS = attrgetter("__pydantic_extra__")


class Fingerprinter:
    """Takes the fingerprints of the states of one class, in one thread."""

    def __init__(self) -> None:
        readers: dict[type, Reader] = {}  # it keeps the classes alive, whose ids are the marks
        self._kept: list[Any] = []

        def read(value: Any) -> Any:
            try:
                reader = readers[type(value)]
            except KeyError:
                reader = readers[type(value)] = _reader(type(value), self._kept.append)
            return reader(value)

        self._pack = msgpack.Packer(strict_types=True, default=read).pack

    def take(self, values: dict[str, Any]) -> Fingerprint | None:
        """Return the fingerprint of the fields ``values``, or None if it cannot be computed."""
        try:
            pack = self._pack
            parts = {name: pack(_columns(value) if type(value) in _BULK else value) for name, value in values.items()}
            return parts, tuple(self._kept)
        except Exception:  # noqa: BLE001 - a user's code may run; if it matters, packing the values raises it again
            return None
        finally:
            self._kept.clear()


def _columns(container: Any) -> Any:
    """Replace the elements of a long list or dict by their contents, if all are of the same class.

    msgpack then need not call back for each element.
    """
    if len(container) < _MANY:
        return container
    keys, parts = (list(container), container.values()) if type(container) is dict else (None, container)
    kind: Any = type(next(iter(parts)))
    if (read := _bulk_reader(kind)) is None or countOf(map(type, parts), kind) < len(container):
        return container
    return [id(_columns), id(kind), keys, *read(parts)]


@lru_cache(maxsize=1024)
def _bulk_reader(kind: Any) -> Reader | None:
    if _converters(kind):
        return None
    if issubclass(kind, tuple):
        return lambda parts: [[*map(len, parts)], [*chain.from_iterable(parts)]]
    if is_simple_model(kind):
        return lambda parts: [
            [*map(_ATTRIBUTES, parts)],
            [*map(_EXTRAS, parts)],
            [*map(" ".join, map(_SET_FIELDS, parts))],
        ]
    if issubclass(kind, _CONTAINERS) or not hasattr(kind, "__dataclass_fields__"):
        return None
    if _has_plain_attributes(kind):
        return lambda parts: [[*map(_ATTRIBUTES, parts)]]
    readers = [attrgetter(field.name) for field in fields(kind)]
    return None if kind.__dictoffset__ or not readers else lambda parts: [[*map(read, parts)] for read in readers]


def _has_plain_attributes(kind: Any) -> bool:
    """Return whether all fields of a dataclass are in the ``__dict__`` of its objects."""
    has_descriptors = any(isdatadescriptor(getattr_static(kind, field.name, None)) for field in fields(kind))
    return bool(kind.__dictoffset__) and not has_descriptors


def _reader(kind: type, keep: Callable[[Any], None]) -> Reader:
    mark = id(kind)

    def identity(value: Any) -> Any:
        keep(value)
        return [mark, id(value)]

    readers = [_converted(codec) for codec in _converters(kind)]
    if (contents := _contents_reader(kind, mark)) is not None:
        readers.append(contents)
    if len(readers) > 1 or (readers and contents is None):  # the annotation decides which of them is saved
        return lambda value: [mark, *(read(value) for read in readers)]
    return contents or identity


def _converters(kind: type) -> list[Codec]:
    """Return the codecs that may save a mutable object as something else than its attributes or elements."""
    codecs: list[Codec | None] = [*map(registered_codec, kind.__mro__)]
    if (numpy := sys.modules.get("numpy")) is not None and issubclass(kind, numpy.ndarray):
        codecs.append(value_codec(numpy.ndarray))
    return [codec for codec in codecs if codec is not None]


def _converted(codec: Codec) -> Reader:
    return lambda value: codec.pack(value).value


def _contents_reader(kind: type, mark: int) -> Reader | None:  # noqa: PLR0911 - one for each kind of value
    if issubclass(kind, Mapping):
        return lambda value: [mark, id(getattr(value, "default_factory", None)), dict(value)]
    if issubclass(kind, _CONTAINERS):
        return lambda value: [mark, *value]
    if issubclass(kind, bytearray):
        return lambda value: [mark, bytes(value)]

    if is_simple_model(kind):
        return lambda value: [mark, value.__dict__, value.__pydantic_extra__, *value.__pydantic_fields_set__]
    if is_model(kind):
        return lambda value: [mark, value.__dict__, value.__pydantic_extra__, _private(value), *_SET_FIELDS(value)]

    if is_dataclass(kind):
        names = [field.name for field in fields(kind)]
        if _has_plain_attributes(kind):
            return lambda value: [mark, value.__dict__]
        # `attrgetter` needs at least one name, and returns a tuple only for several.
        read: Reader = attrgetter(*names) if names else type
        if len(names) > 1:
            return lambda value: [mark, *read(value), getattr(value, "__dict__", None)]
        return lambda value: [mark, read(value), getattr(value, "__dict__", None)]

    if (clock := type_of_class(kind)) is not None:
        return lambda value: [mark, clock.read(value)]
    return None


def _private(model: Any) -> list[Any]:
    """Summarize a model's private attributes, so that a change to one is noticed and warned of.

    They are not saved, and may hold anything.
    """
    parts = (model.__pydantic_private__ or {}).values()
    return [
        hash(part) if type(part) in SCALARS else [id(part), isinstance(part, _CONTAINERS) and len(part)]
        for part in parts
    ]
