"""Saves a field that has no annotation in its class by the types of its values. This module is pure.

Whatever can be sent without an annotation is packed as it is. Any other value gets the tag that it would have if it
were annotated with its own class. A tag selects among the classes that are already imported.
"""

import sys
from collections.abc import Callable, Collection
from datetime import date, datetime, time, timedelta
from enum import Enum
from pathlib import Path
from typing import Any

from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.codecs.base import PLAIN, SCALARS, Codec, Tagged
from clusterkit.core.values.codecs.containers import DictCodec, ListCodec, SetCodec
from clusterkit.core.values.codecs.objects import ObjectCodec, registered_as, registered_codec
from clusterkit.core.values.codecs.singles import ValueCodec
from clusterkit.core.values.field_checks import Mismatch, shown
from clusterkit.core.values.hints import is_named_tuple
from clusterkit.core.values.loaded_classes import class_at, find_class, home_of
from clusterkit.core.values.records import is_record


class FieldClasses:
    """The classes that one field's values have, and that its annotation does not name.

    ``imported`` are the modules that were loaded when the actor's class was registered, as they will be after a
    restart. ``on_late`` is called for a class that may not be loaded by then.
    """

    def __init__(self, owner: type, imported: Collection[str], on_late: Callable[[type], None]) -> None:
        self._owner = owner
        self._imported = imported
        self._on_late = on_late
        self._known: dict[str, type] = {}
        self._missing: dict[str, int] = {}  # with the number of modules at the time, because searching is slow

    def name_of(self, kind: type) -> str:
        """Return the name under which `find` returns a class."""
        if self._known.get(name := home_of(kind)) is not kind:
            self._known[name] = kind
            function = kind.__qualname__.rpartition("<locals>")[0]
            if kind.__module__ not in self._imported or not self._owner.__qualname__.startswith(function):
                self._on_late(kind)
        return name

    def find(self, name: str) -> type | None:
        """Return an enum, a named tuple, a dataclass, a model or a registered class, if it is loaded."""
        if name not in self._known and self._missing.get(name) != len(sys.modules):
            found = find_class(name, is_data_class, self._owner.__module__)
            if found is not None and is_data_class(found):
                self._known[name] = found
            else:
                self._missing[name] = len(sys.modules)
        return self._known.get(name)


def is_data_class(kind: type) -> bool:
    """Return whether stored data may select a class, because its objects consist of their data."""
    return is_named_tuple(kind) or issubclass(kind, Enum) or is_record(kind) or _is_registered(kind)


def _is_registered(kind: type) -> bool:
    return type(kind).__hash__ is not None and registered_codec(kind) is not None


_FIXED: dict[str, type] = {"date": date, "datetime": datetime, "time": time, "timedelta": timedelta, "Path": Path}
_STANDARD = {"Decimal": "decimal", "Fraction": "fractions", "UUID": "uuid"} | {
    f"IPv{version}{kind}": "ipaddress" for version in (4, 6) for kind in ("Address", "Network", "Interface")
}


def _standard_class(tag: str) -> type | None:
    return _FIXED.get(tag) or (class_at(f"{_STANDARD[tag]}.{tag}") if tag in _STANDARD else None)


class InferredCodec(Codec):
    """The codec of a field without an annotation."""

    packs = True

    def __init__(self, classes: FieldClasses) -> None:
        self._classes = classes
        self._list, self._dict, self._set = ListCodec(self), DictCodec(dict, self, self), SetCodec(None, self)
        self._by_class: dict[type, Codec] = {}
        self._by_tag: dict[str, Codec] = {}

    def for_class(self, kind: type) -> Codec:
        """Return the codec that packs the values of a class."""
        if kind not in self._by_class:
            self._by_class[kind] = self._infer(kind)
        return self._by_class[kind]

    def _infer(self, kind: type) -> Codec:
        for bases, codec in (((list, tuple), self._list), (dict, self._dict), ((*SCALARS, bytearray), PLAIN)):
            if issubclass(kind, bases):
                return codec
        own = registered_codec(kind) or (self._set if kind in (set, frozenset) else codec_of(kind))
        if not isinstance(own, (ObjectCodec, ValueCodec)):
            return own if own is self._set else PLAIN
        if is_data_class(kind):
            self._by_tag[own.tag] = own
        elif _standard_class(own.tag) is not (Path if issubclass(kind, Path) else kind):
            return PLAIN  # its tag does not say which class it is, so it needs an annotation
        self._classes.name_of(kind)
        return own

    def pack(self, value: Any) -> Any:
        """Pack a value with the codec of its class."""
        return value if type(value) in SCALARS else self.for_class(type(value)).pack(value)

    def unpack(self, value: Any) -> Any:
        """Unpack a value with the codec that its tag selects."""
        if type(value) in SCALARS:
            return value
        [codec] = self.choices(value)
        if codec is PLAIN and type(value) is Tagged:
            raise Mismatch(f"the class {shown(value.tag)} is not loaded (import its module before node.actors)")
        return codec.unpack(value)

    def choices(self, value: Any) -> list[Codec]:
        """Return the codec that unpacks a value."""
        for codec in (self._list, self._dict, self._set):
            if codec.matches_shallowly(value):
                return [codec]
        if type(value) is not Tagged:
            return [PLAIN]
        if value.tag not in self._by_tag:
            if (registered := registered_as(value.tag)) is not None:
                return [registered]
            if (kind := _standard_class(value.tag) or self._classes.find(value.tag)) is None:
                return [PLAIN]
            self._by_tag[value.tag] = codec_of(kind)
        return [self._by_tag[value.tag]]
