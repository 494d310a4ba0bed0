"""Which attributes of an actor are its state, and how they are packed and read again. Pure.

The *fields* are the attributes that the class annotates or ``__init__`` sets, unless their names begin with ``_``.

Rules: a field that the saved state lacks keeps its default. A saved field that the class lacks is saved again as it is,
because a later version of the program may have written it. A value is checked against its annotation only when that has
changed: what one version of a program has saved, the same version can read.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from dataclasses import Field
from functools import cached_property, partial
from types import UnionType
from typing import Any, ClassVar, Final, Union, get_args, get_origin
from zlib import crc32

import msgpack

from clusterkit.errors import ConfigError, UnsupportedPayload
from clusterkit.wire.annotations import codec_of, hints_of, names_in, written_annotations
from clusterkit.wire.codec import PLAIN, Codec, all_parts
from clusterkit.wire.codec_containers import TypedDictCodec
from clusterkit.wire.codec_objects import DataclassCodec, ModelCodec
from clusterkit.wire.field_checks import Mismatch
from clusterkit.wire.payload import PayloadError, decode, decode_plain, encode
from clusterkit.wire.payload_checks import is_plain
from clusterkit.wire.signatures import LazyCodec

_HINT = "if it is not state, begin its name with _"


class StrictCodec(Codec):
    """Refuses an arrived value that does not have the type of its annotation."""

    unpacks = True

    def __init__(self, codec: Codec) -> None:
        self.parts = (codec,)

    def unpack(self, value: Any) -> Any:
        """Convert an arrived value back; raises `Mismatch`."""
        if not self.parts[0].matches(value):
            raise Mismatch("the saved value does not have the type of the annotation")
        return self.parts[0].unpack(value)


class Schema:
    """The fields of one class. ``reserved`` are attributes that are never state. Raises `ConfigError`.

    >>> class Cart:
    ...     items: dict[str, int]
    >>> schema = Schema(Cart, Cart)
    >>> schema.new().items, schema.pack(schema.new(), {}) == schema.pack_defaults()
    ({}, True)
    """

    def __init__(self, cls: type, factory: Callable[[], Any], reserved: Collection[str] = ()) -> None:
        sample, hints = factory(), hints_of(cls, names_in(cls))
        annotated = [name for base in reversed(cls.__mro__) for name in written_annotations(base)]
        self._names = [
            name
            for name in dict.fromkeys([*annotated, *vars(sample)])
            if not (name.startswith("_") or name in reserved or _is_constant(hints.get(name)))
        ]
        if unknown := [name for name in self._names if name in annotated and name not in hints]:
            text = f"the annotation of {cls.__name__}.{unknown[0]} has a name that its module does not define"
            raise ConfigError(f"{text}: import that name; {_HINT}")
        self._factory = factory
        self._seen = {*self._names, *reserved}
        self._defaults = {name: _default(cls, name, hints[name]) for name in self._names if name not in vars(sample)}
        self._codecs = {name: codec_of(hints[name]) if name in hints else PLAIN for name in self._names}
        self._codec = LazyCodec(partial(TypedDictCodec, self._codecs))
        self._packer = msgpack.Packer(datetime=True)
        self.types = {name: crc32(repr(hints.get(name)).encode()) for name in self._names}
        """A checksum of each field's annotation."""
        self._sample = self._with_defaults(sample)

    def new(self) -> Any:
        """Make an actor whose fields have their defaults."""
        return self._with_defaults(self._factory())

    def _with_defaults(self, actor: Any) -> Any:
        for name, default in self._defaults.items():
            setattr(actor, name, default())
        return actor

    def new_strays(self, actor: Any) -> list[str]:
        """Return the attributes of an actor that look like state and are no fields; each name only once."""
        strays = [name for name in vars(actor) if name not in self._seen and not name.startswith("_")]
        self._seen.update(strays)
        return strays

    def pack_defaults(self) -> bytes:
        """Pack the fields of a new actor. Raises `ConfigError` if they cannot be saved."""
        try:
            return self.pack(self._sample, {})
        except UnsupportedPayload as error:
            raise ConfigError(f"{type(self._sample).__name__} cannot be saved: {error}; {_HINT}") from None

    def flattened(self) -> dict[str, type]:
        """Return the fields whose defaults would be loaded as plain values, each with the type that it loses."""
        given = {name: type(getattr(self._sample, name)) for name in self._names}
        loaded = self._read_back(self.pack_defaults())
        return {
            name: kind for name, kind in given.items() if type(loaded[name]).__module__ == "builtins" != kind.__module__
        }

    def pack(self, actor: Any, unknown: Mapping[str, bytes], last: bytes = b"") -> bytes:
        """Pack the fields of an actor, and the ``unknown`` ones that `restore` returned. Raises `UnsupportedPayload`.

        This runs after each message. Plain values are packed once, and not checked if they equal the ``last`` result.
        """
        values = {name: getattr(actor, name) for name in self._names}
        try:
            packed: bytes = self._packer.pack(values)
            if packed == last or (not unknown and not self._codec.packs and is_plain(values, len(packed))):
                return packed
        except (TypeError, ValueError, OverflowError):
            pass
        packed = encode(values, "state", self._codec)
        whole = _join({**_split(packed), **unknown}) if unknown else packed
        if whole != last and self._has_objects:
            self._read_back(packed)
        return whole

    @cached_property
    def _has_objects(self) -> bool:
        """Whether loading runs validators, which have not seen what a handler assigned to an attribute."""
        return any(isinstance(each, DataclassCodec | ModelCodec) for each in all_parts(self._codec.inner))

    def _read_back(self, packed: bytes) -> Any:
        try:
            return decode(packed, "state", self._codec)
        except PayloadError as error:
            raise UnsupportedPayload(str(error), path=error.path) from None

    def restore(self, actor: Any, packed: bytes, types: Mapping[str, int]) -> dict[str, bytes]:
        """Give an actor its saved fields, and return those that its class lacks.

        Raises `ValueError`, or what the actor's ``migrate`` raised.
        """
        values: dict[str, Any] = {}
        misfits: dict[str, bytes] = {}
        migrate = getattr(actor, "migrate", None)
        for name, value in _split(packed).items():
            try:
                values[name] = self._read(name, value, is_strict=types.get(name) != self.types.get(name))
            except PayloadError as error:
                if migrate is None and name in self._codecs:
                    raise ValueError(f"{error}: convert it in a method migrate(self, old)") from None
                misfits[name] = value
        if misfits and migrate is not None:
            values = migrate(values | {name: decode_plain(value) for name, value in misfits.items()})
            self._check_migrated(values, misfits)
            misfits = {name: value for name, value in misfits.items() if name in values and name not in self._codecs}
        for name in self._names:
            if name in values:
                setattr(actor, name, values[name])
        return misfits

    def _read(self, name: str, packed: bytes, *, is_strict: bool) -> Any:
        if (codec := self._codecs.get(name)) is None:
            raise PayloadError("the class has no such field", name)
        return decode(packed, name, LazyCodec(lambda: StrictCodec(codec) if is_strict else codec))

    def _check_migrated(self, values: Any, misfits: Collection[str]) -> None:
        """Refuse a result of ``migrate`` that would replace the saved state by a wrong one."""
        if not isinstance(values, dict):
            raise ValueError(f"migrate returned {values!r:.80}: it must return the fields as a dict")  # noqa: TRY004
        if invented := [name for name in values if name not in self._codecs and name not in misfits]:
            raise ValueError(f"migrate returned {invented[0]!r}, and the class has no such field")
        converted = {name: values[name] for name in self._names if name in values and name in misfits}
        for name, packed in _split(encode(converted, "state", self._codec)).items():
            self._read(name, packed, is_strict=True)


def _is_constant(hint: Any) -> bool:
    return (get_origin(hint) or hint) in (ClassVar, Final)


def _default(cls: type, name: str, hint: Any) -> Callable[[], Any]:
    """Return what makes the first value of a field: a copy of the value in the class, None, or an empty one."""
    if isinstance(getattr(cls, name, None), Field):
        raise ConfigError(f"{cls.__name__}.{name} needs no field(): give a plain default, and each actor gets a copy")
    if hasattr(cls, name):
        return partial(deepcopy, getattr(cls, name))
    kind = get_origin(hint) or hint
    if kind in (Union, UnionType) and type(None) in get_args(hint):
        return type(None)
    make: Callable[[], Any] = partial(codec_of(hint).unpack, {}) if kind is defaultdict else kind
    try:
        make()
    except Exception:  # noqa: BLE001 - any class may be annotated
        raise ConfigError(f"{cls.__name__}.{name} needs a default value; {_HINT}") from None
    return make


def _split(packed: bytes) -> dict[str, bytes]:
    """Return each value of a packed map as a payload of its own, without building objects."""
    return {name: msgpack.packb(value) for name, value in msgpack.unpackb(packed).items()}


def _join(values: Mapping[str, bytes]) -> bytes:
    packed: bytes = msgpack.packb({name: msgpack.unpackb(value) for name, value in values.items()})
    return packed
