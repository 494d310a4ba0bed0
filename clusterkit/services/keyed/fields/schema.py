"""Decides which attributes of an actor are its state. This module is pure.

The *fields* are the attributes that the class annotates or ``__init__`` gives a blank value, unless their names begin
with ``_`` or they are marked `ClassVar` or `Final`. `clusterkit.services.keyed.fields.declarations` refuses other
attributes. Saving an actor and loading it again changes nothing in its fields. Where that is impossible, an error or a
warning names the field. `clusterkit.services.keyed.fields.packing` saves them, and
`clusterkit.services.keyed.fields.restoring` loads them.
"""

import sys
from collections.abc import Callable, Collection, Mapping
from functools import cached_property, partial
from inspect import getattr_static
from types import MemberDescriptorType
from typing import Any, NamedTuple

from clusterkit.base.warning_limit import WarningLimit
from clusterkit.core.actors.fields import NOT_STATE_HINT, default_of, is_constant, plain_defaults
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.hints import class_hints, written_annotations
from clusterkit.core.values.payload import LARGEST
from clusterkit.errors import ConfigError, UnsupportedPayload
from clusterkit.services.keyed.fields import declarations
from clusterkit.services.keyed.fields.inferred import FieldClasses, InferredCodec
from clusterkit.services.keyed.fields.overwrites import overwritten
from clusterkit.services.keyed.fields.packing import StateField, StatePacker
from clusterkit.services.keyed.fields.restoring import StateRestorer, checksums_of
from clusterkit.services.keyed.fields.saved_values import is_same
from clusterkit.services.keyed.fields.sizes import refuse_far_too_large
from clusterkit.services.keyed.fields.unknown_fields import UnknownFields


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

    _is_strict = False  # the argument of the running `pack`

    def __init__(self, cls: type, factory: Callable[[], Any], reserved: Collection[str] = ()) -> None:
        sample, hints = _create(cls, factory), class_hints(cls)
        annotated = [name for base in reversed(cls.__mro__) for name in written_annotations(base)]
        shared = declarations.class_attributes(type(sample))
        slots = [name for name, value in shared.items() if isinstance(value, MemberDescriptorType)]
        given = [*vars(sample), *(name for name in slots if hasattr(sample, name))]
        public = [name for name in dict.fromkeys([*annotated, *given]) if not name.startswith("_")]
        constants = [name for name, hint in class_hints(type(sample)).items() if is_constant(hint)]
        self._names = [name for name in public if not (name in reserved or name in constants)]
        if unknown := [name for name in self._names if name in annotated and name not in hints]:
            text = f"the annotation of {cls.__name__}.{unknown[0]} has a name that its module does not define"
            raise ConfigError(f"{text}: import that name; {NOT_STATE_HINT}")
        for name in self._names:
            found = None if name in given else getattr_static(cls, name, None)
            if isinstance(found, cached_property) or (isinstance(found, property) and found.fset is None):
                raise ConfigError(
                    f"{cls.__name__}.{name} is a property, so it cannot be a field: remove its annotation"
                )
        self._registered = cls
        self.cls = type(sample)
        """The class of the actors that the factory creates."""
        self._factory = factory
        self._allowed = {*self._names, *reserved, *constants}
        self._reserved_in_use = [name for name in public if name in reserved]

        # A factory may create a subclass, whose annotations count for the attributes that `__init__` sets.
        in_subclass = [name for base in self.cls.__mro__ for name in written_annotations(base) if name in given]
        # Only fields are copied for each key, so a private name needs ClassVar, unless its annotation is unknown.
        counted = [name for name in annotated if name in public or name not in hints]
        self._declared = {*counted, *in_subclass, *reserved, *constants}
        declarations.refuse_shared(self.cls, self._declared)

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
        self.chooses_values = any(self._may_be_chosen(name) for name in self._names if name in given)
        """Whether the next new actor may get other values, so that a key is saved even if no handler changes it.

        `ActorState.load` sets this too, when it finds that a new actor differs from `pack_defaults`.
        """

    def _may_be_chosen(self, name: str) -> bool:
        """Return whether ``__init__`` has set a field to more than a blank value or the default in the class.

        Nothing tells a constant from a value that depends on chance or on the clock, so both count.
        """
        value = getattr(self._sample, name)
        if declarations.is_blank(value):
            return False
        try:
            default = self._packer.pack_field(name, getattr(self.cls, name, None))
            return not is_same(self._packer.pack_field(name, value), default)
        except Exception:  # noqa: BLE001 - the class attribute may be anything, such as a slot
            return True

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

    def check_attributes(self, actor: Any) -> None:
        """Raise `ConfigError` if ``init`` or a handler has set a public attribute that the class does not declare."""
        for name in vars(actor):
            if name not in self._allowed and not name.startswith("_"):
                text = f"{self.cls.__name__}.{name} was set, but is not a field"
                raise ConfigError(f"{text}: annotate it in the class; {NOT_STATE_HINT}")

    def check_init(self, before: bytes, after: bytes, saved: Collection[str], defaults: bytes) -> None:
        """Raise `ConfigError` if ``init`` has overwritten saved data, given the packed fields before and after it.

        A field that was not ``saved`` has such data only if ``migrate`` has put more than its default there.
        """
        for name in overwritten(before, after):
            if name in saved or name in overwritten(before, defaults):
                raise ConfigError(
                    f"init runs at every start, and would overwrite the saved value of {self.cls.__name__}.{name}:"
                    " give the initial value in the class. To replace the value at every start, do that in"
                    f" handle_continue, and call self.continue_with(None) in init; {NOT_STATE_HINT}"
                )

    def take_warnings(self) -> list[str]:
        """Return the warnings for the author of the class. Each cause is reported only once."""
        warnings, self._warnings = self._warnings, []
        return warnings

    def _warn(self, cause: str, text: str, *, is_refused: bool = False) -> None:
        if is_refused and self._is_strict:
            raise UnsupportedPayload(text)
        if self._limit.allows(cause):
            self._warnings.append(text)

    def _warn_of_late_class(self, name: str, kind: type) -> None:
        text = f"{self.cls.__name__}.{name} holds a {kind.__module__}.{kind.__qualname__}, which may not be loaded yet"
        self._warn(text, f"{text} after a restart: define that class in a module, and import it before node.actors")

    def pack_defaults(self) -> bytes:
        """Pack the fields of a new actor. Raises `ConfigError` if they cannot be saved, or are not declared."""
        declarations.refuse_method_names(self.cls, self._reserved_in_use)
        declarations.refuse_undeclared(self._registered, self._sample, self._names, self._declared)
        declarations.refuse_aliases(self._sample, set(self._names) - self._defaults.keys(), self._factory)
        try:
            self._packer.check_defaults()
            return self.pack(self._sample, {}, is_strict=True)
        except UnsupportedPayload as error:
            raise ConfigError(f"{self.cls.__name__} cannot be saved: {error}; {NOT_STATE_HINT}") from error

    def pack(
        self,
        actor: Any,
        unknown: Mapping[str, Any],
        last: bytes = b"",
        *,
        maximum: int | None = None,
        is_strict: bool = False,
    ) -> bytes:
        """Pack the fields of an actor, and the ``unknown`` ones that `restore` returned. Raises `UnsupportedPayload`.

        This runs after each message. It is much quicker if the fields are the same as in the ``last`` result. Far
        above a ``maximum``, it may raise `MessageTooLarge` instead. The caller must still check the size of the result.

        With ``is_strict``, a value is refused if the actor would work differently once it has been loaded again.
        """
        self._is_strict = is_strict
        values = {name: getattr(actor, name) for name in self._names}
        refuse_far_too_large(values, last, maximum or LARGEST)
        return self._packer.pack(values, unknown, last)

    def load(self, actor: Any, packed: bytes, types: Mapping[str, int]) -> Loaded:
        """Restore an actor's saved fields, and return what is needed to save it again. Raises as `restore` does."""
        self._is_strict = False  # whatever was saved must open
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


def missing_defaults(actor: Any, reserved: Collection[str]) -> dict[str, Any]:
    """Return the initial value of each annotated field that an object lacks, or that is a class-level container."""
    return {name: make() for name, make in plain_defaults(type(actor), reserved).items() if name not in vars(actor)}
