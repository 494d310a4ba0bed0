"""Decides which attributes of an actor are its state. This module is pure.

The *fields* are the attributes that the class annotates or ``__init__`` sets, unless their names begin with ``_``.
Saving an actor and loading it again changes nothing in them. Where that is impossible, there is a warning that names
the field. `clusterkit.keyed.fields.packing` saves them, and `clusterkit.keyed.fields.restoring` loads them. Attributes
marked `ClassVar` or `Final` are not fields, and neither are class attributes in capitals without an annotation.
"""

import sys
from collections.abc import Callable, Collection, Mapping, MutableMapping, MutableSequence, MutableSet, Sized
from datetime import timedelta
from functools import cached_property, partial
from inspect import getattr_static, isfunction
from numbers import Number
from types import MemberDescriptorType
from typing import Any, NamedTuple

from clusterkit.actors.fields import NOT_STATE_HINT, default_of, is_constant, plain_defaults
from clusterkit.core.warning_limit import WarningLimit
from clusterkit.errors import ConfigError, UnsupportedPayload
from clusterkit.keyed.fields.forms import CACHE_ADVICE
from clusterkit.keyed.fields.inferred import FieldClasses, InferredCodec
from clusterkit.keyed.fields.overwrites import overwritten
from clusterkit.keyed.fields.packing import StateField, StatePacker
from clusterkit.keyed.fields.restoring import StateRestorer, checksums_of
from clusterkit.keyed.fields.saved_values import is_same
from clusterkit.keyed.fields.sizes import refuse_far_too_large
from clusterkit.keyed.fields.unknown_fields import UnknownFields
from clusterkit.values.annotations import codec_of
from clusterkit.values.hints import class_hints, written_annotations
from clusterkit.values.payload import LARGEST
from clusterkit.values.records import is_record, record_of


class Loaded(NamedTuple):
    """The result of `Schema.load`.

    ``fields`` is the payload that counts as saved, ``unknown`` is the argument for `Schema.pack`, and ``types`` are the
    checksums to save.
    """

    fields: bytes
    unknown: Mapping[str, Any]
    types: Mapping[str, int]


class Schema:
    """The fields of one class. ``reserved`` are attributes that are never state. Raises `ConfigError`.

    >>> class Cart:
    ...     items: dict[str, int]
    >>> schema = Schema(Cart, Cart)
    >>> schema.new().items, schema.pack(schema.new(), {}) == schema.pack_defaults()
    ({}, True)
    """

    def __init__(self, cls: type, factory: Callable[[], Any], reserved: Collection[str] = ()) -> None:
        sample, hints = _create(cls, factory), class_hints(cls)
        annotated = [name for base in reversed(cls.__mro__) for name in written_annotations(base)]
        shared = {name: value for base in reversed(type(sample).__mro__) for name, value in vars(base).items()}
        slots = [name for name, value in shared.items() if isinstance(value, MemberDescriptorType)]
        given = [*vars(sample), *(name for name in slots if hasattr(sample, name))]
        public = [name for name in dict.fromkeys([*annotated, *given]) if not name.startswith("_")]
        self._names = [name for name in public if not (name in reserved or is_constant(hints.get(name)))]
        if unknown := [name for name in self._names if name in annotated and name not in hints]:
            text = f"the annotation of {cls.__name__}.{unknown[0]} has a name that its module does not define"
            raise ConfigError(f"{text}: import that name; {NOT_STATE_HINT}")
        for name in self._names:
            found = None if name in given else getattr_static(cls, name, None)
            if isinstance(found, cached_property) or (isinstance(found, property) and found.fset is None):
                raise ConfigError(
                    f"{cls.__name__}.{name} is a property, so it cannot be a field: remove its annotation"
                )
        self.cls = type(sample)
        """The class of the actors that the factory creates."""
        self._factory = factory
        self._seen = {*self._names, *reserved}
        self.strays: list[str] = []
        """The attributes that look like state but are not fields, as far as they are known."""
        self._defaults = {name: default_of(cls, name, hints[name]) for name in self._names if name not in given}
        self._sample = self._with_defaults(sample)
        self._limit = WarningLimit()
        self._warnings: list[str] = []
        imported = frozenset(sys.modules)
        fields = {name: self._field(name, hints, imported) for name in self._names}
        self.types, shape = checksums = checksums_of(fields)
        """A checksum of each field's annotation, and further entries whose names begin with ``_``."""
        self._packer = StatePacker(self.cls.__name__, fields, shape, self._warn)
        self._restorer = StateRestorer(self.cls, fields, checksums, self._packer, self._warn)
        self._undeclared = [
            name
            for name, value in shared.items()
            if not (name.startswith("_") or name.isupper() or name in public or name in reserved)
            and (name in slots or _looks_like_state(value))
        ]
        for name in public:
            if name in reserved and any(isfunction(vars(base).get(name)) for base in cls.__mro__):
                self._warn(name, f"{cls.__name__}.{name} is not saved, because actors have a method with this name")
        self._warn_of_aliases(sample)
        if factory is not cls and getattr(factory, "__module__", "") != "clusterkit.testing.isolation":
            declared = {name for base in self.cls.__mro__ for name in written_annotations(base)}
            self._warn_of_settings([name for name in self._names if name not in declared and self._may_be_chosen(name)])
        self.chooses_values = any(self._may_be_chosen(name) for name in self._names if name in given)
        """Whether the next new actor may get other values, so that a key is saved even if no handler changes it.

        `ActorState.load` sets this too, when it finds that a new actor differs from `pack_defaults`.
        """

    def _may_be_chosen(self, name: str) -> bool:
        """Return whether ``__init__`` has set a field to more than a blank value or the default in the class.

        Nothing tells a constant from a value that depends on chance or on the clock, so both count.
        """
        value = getattr(self._sample, name)
        if _is_blank(value):
            return False
        try:
            default = self._packer.pack_field(name, getattr(self.cls, name, None))
            return not is_same(self._packer.pack_field(name, value), default)
        except Exception:  # noqa: BLE001 - the class attribute may be anything, such as a slot
            return True

    def _warn_of_settings(self, names: list[str]) -> None:
        if names:
            text = (
                f"{self.cls.__name__} is created by a factory, and saves {', '.join(names)} with each key, so a later"
            )
            remedy = "Begin the name of a setting with _, and declare state with an annotation in the class"
            self._warn("factory=", f"{text} deploy cannot change these values. {remedy}")

    def _warn_of_aliases(self, sample: Any) -> None:
        """Warn of ``self._alias = self.items`` in ``__init__``, because loading replaces the field's object."""
        fields = {id(value): name for name in self._names if _looks_like_state(value := getattr(sample, name))}
        for alias, value in vars(sample).items():
            if alias not in self._names and (name := fields.get(id(value))):
                text = f"{self.cls.__name__}.{alias} will keep the object that __init__ made when {name} is loaded"
                self._warn(alias, f"{text}, so changes through it are not saved: set it in init instead")

    def _field(self, name: str, hints: Mapping[str, Any], imported: Collection[str]) -> StateField:
        classes = FieldClasses(self.cls, imported, partial(self._warn_of_late_class, name))
        codec = codec_of(hints[name]) if name in hints else InferredCodec(classes)
        return StateField(hints.get(name), codec, classes, getattr(self._sample, name))

    def new(self) -> Any:
        """Create an actor whose fields have their defaults."""
        return self._with_defaults(_create(self.cls, self._factory))

    def _with_defaults(self, actor: Any) -> Any:
        for name, default in self._defaults.items():
            setattr(actor, name, default())
        return actor

    def new_strays(self, actor: Any) -> list[str]:
        """Return the attributes that look like state but are not fields. Each name is returned only once."""
        strays = [name for name in vars(actor) if name not in self._seen and not name.startswith("_")]
        self._seen.update(strays)
        self.strays += strays
        return strays

    def advice_for_stray(self, name: str) -> str:
        """Return the advice for an attribute that `new_strays` has reported."""
        is_cache = isinstance(getattr_static(self.cls, name, None), cached_property)
        return CACHE_ADVICE if is_cache else "annotate it in the class, or begin its name with _"

    def check_init(self, before: bytes, after: bytes, saved: Collection[str]) -> None:
        """Warn of ``saved`` fields that ``init`` has overwritten, given the packed fields before and after it."""
        for name in overwritten(before, after):
            if name in saved:
                text = f"init has overwritten the saved value of {self.cls.__name__}.{name}, as it will at every start"
                remedy = "give the initial value in the class or in __init__, or change it in handle_continue"
                self._warn(f"init {name}", f"{text}: {remedy}")

    def take_warnings(self) -> list[str]:
        """Return the warnings for the author of the class. Each cause is reported only once."""
        warnings = self._warnings
        if warnings:
            self._warnings = []
        return warnings

    def _warn(self, cause: str, text: str) -> None:
        if self._limit.allows(cause):
            self._warnings.append(text)

    def _warn_of_late_class(self, name: str, kind: type) -> None:
        text = f"{self.cls.__name__}.{name} holds a {kind.__module__}.{kind.__qualname__}, which may not be loaded yet"
        self._warn(text, f"{text} after a restart: define that class in a module, and import it before node.actors")

    def pack_defaults(self) -> bytes:
        """Pack the fields of a new actor. Raises `ConfigError` if they cannot be saved."""
        owner = self.cls.__name__
        for name in [name for name in self._undeclared if name not in self._seen]:
            self._seen.add(name)
            self.strays.append(name)
            is_slot = isinstance(getattr(self.cls, name), MemberDescriptorType)
            remedy = (
                "set it in __init__" if is_slot else "all keys share it; annotate it, with ClassVar if it is no state"
            )
            self._warn(name, f"{owner}.{name} is not saved: {remedy}")
        try:
            self._packer.check_defaults()
            return self.pack(self._sample, {})
        except UnsupportedPayload as error:
            raise ConfigError(f"{owner} cannot be saved: {error}; {NOT_STATE_HINT}") from error

    def pack(self, actor: Any, unknown: Mapping[str, Any], last: bytes = b"", *, maximum: int | None = None) -> bytes:
        """Pack the fields of an actor, and the ``unknown`` ones that `restore` returned. Raises `UnsupportedPayload`.

        This runs after each message. It is much quicker if the fields are the same as in the ``last`` result. Far
        above a ``maximum``, it may raise `MessageTooLarge` instead. The caller must still check the size of the result.
        """
        values = {name: getattr(actor, name) for name in self._names}
        refuse_far_too_large(values, last, maximum or LARGEST)
        return self._packer.pack(values, unknown, last)

    def load(self, actor: Any, packed: bytes, types: Mapping[str, int]) -> Loaded:
        """Restore an actor's saved fields, and return what is needed to save it again. Raises as `restore` does."""
        unknown = self.restore(actor, packed, types)
        values = {name: getattr(actor, name) for name in self._names}
        fields = self._packer.pack(values, unknown, packed, is_loaded=unknown.is_exact)
        is_exact = unknown.is_exact and all(name in types for name in self._names)
        packed = fields if is_exact else packed  # equal values, such as sets, may have other bytes here
        return Loaded(packed, unknown if unknown or unknown.objects else {}, self._restorer.types_to_save(unknown))

    def restore(self, actor: Any, packed: bytes, types: Mapping[str, int]) -> UnknownFields:
        """Restore an actor's saved fields, and return the saved fields that the classes lack.

        Raises `ValueError`, or any exception from the actor's ``migrate``.
        """
        return self._restorer.restore(actor, packed, types)


def _create(cls: type, factory: Callable[[], Any]) -> Any:
    """Create an actor. If its constructor fails because it reads ``self.key``, the error names the remedy."""
    try:
        return factory()
    except AttributeError as error:
        if error.name != "key" or not isinstance(error.obj, cls):
            raise
        raise AttributeError(
            f"{cls.__name__} has no attribute 'key' yet, because self.key is set after __init__:"
            " read it in `init`, which runs before the first message"
        ) from error


def _is_blank(value: Any) -> bool:
    """Return whether a value is None, zero or empty, or an object whose fields all are.

    >>> [_is_blank(value) for value in (None, False, 0.0, "", {}, [0], "A")]
    [True, True, True, True, True, False, False]
    """
    if is_record(type(value)):
        return all(map(_is_blank, record_of(type(value)).peek(value).values()))
    if isinstance(value, Number | timedelta):
        return not value
    try:
        return value is None or (isinstance(value, Sized) and len(value) == 0)
    except TypeError:  # an array without dimensions
        return False


def _looks_like_state(value: Any) -> bool:
    """Return whether a class attribute is data that a handler can change in place."""
    if isinstance(value, MutableSequence | MutableMapping | MutableSet):
        return True
    return is_record(type(value)) and not record_of(type(value)).is_frozen


def missing_defaults(actor: Any, reserved: Collection[str]) -> dict[str, Any]:
    """Return the initial value of each annotated field that an object lacks, or that is a class-level container."""
    return {name: make() for name, make in plain_defaults(type(actor), reserved).items() if name not in vars(actor)}
