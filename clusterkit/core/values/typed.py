"""The ``type=`` of a store, a topic or a cache. A value is packed like the result of a handler with that annotation.

Unlike a result, the value is checked, because any program may have written it. A reader gets the type or an error.
A writer reads its value back first, so it cannot write what it could not read.
"""

import json
import sys
from collections import abc
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import datetime
from functools import lru_cache, partial
from types import GenericAlias
from typing import TYPE_CHECKING, Any, NewType, TypeAlias, TypeVar, cast

from clusterkit.core.values.annotations import codec_of, compile_annotation
from clusterkit.core.values.codecs.base import PLAIN, SECRET, Codec, Tagged, all_parts, convert_at
from clusterkit.core.values.codecs.containers import NamedTupleCodec, RecursiveCodec, TypedDictCodec
from clusterkit.core.values.codecs.objects import DataclassCodec, ModelCodec, registered_codec, unknown_field
from clusterkit.core.values.codecs.singles import ArrayCodec, PlainCodec, ValueCodec
from clusterkit.core.values.field_checks import Mismatch, first_fit
from clusterkit.core.values.hints import (
    class_hints,
    hints_of,
    is_alias,
    is_named_tuple,
    is_typed_dict,
    names_in,
    unresolved_in,
    walk,
)
from clusterkit.core.values.kept_fields import StoredFields
from clusterkit.core.values.message_types import untyped_parts
from clusterkit.core.values.model_input import input_names
from clusterkit.core.values.payload import Packed, PayloadError, convert, decode, decode_plain, encode, encode_stored
from clusterkit.core.values.payload_checks import SCALARS
from clusterkit.core.values.records import KEEPING, is_model, is_record, record_of, serving
from clusterkit.core.values.signatures import LazyCodec
from clusterkit.core.values.stored import key_problems, pack_tree
from clusterkit.core.values.tuple_order import bare_tuples
from clusterkit.core.values.wide import REFUSES_WIDE
from clusterkit.errors import ConfigError, UnsupportedPayload

if TYPE_CHECKING:
    from typing import Generic as Generic  # noqa: PLC0414
    from typing import TypeForm

    V = TypeVar("V", default=Any)  # so a bare `Topic` remains a complete annotation
    Default = TypeVar("Default", default=None)
    TypeOf: TypeAlias = TypeForm[V]  # any annotation, and not only a class
else:
    from clusterkit.core.values.hints import V

    Default = TypeVar("Default")
    TypeOf = type[V] | object

    class Generic:
        """Unlike `typing.Generic`, this base allows the order in ``class Mine(typing.Generic[T], CacheGroup)``."""

        __slots__ = ()
        __class_getitem__ = classmethod(GenericAlias)


_OnDropped = Callable[[str], object]
NO_TYPE: Any = None  # from a default of `None`, pyright would infer that all values are None


class ValueType(LazyCodec):
    """The codec that reads the values of one annotation. Raises `ConfigError` if such values cannot be sent."""

    def __init__(self, annotation: Any) -> None:
        compiled = compile_annotation(annotation)
        for part in walk(compiled, lambda outer: outer.parts):
            if part.codec is PLAIN and part.annotation not in (Any, object) and type(part.annotation) is not TypeVar:
                advice = "name a dataclass or a model without quotes, or add the class with register_type"
                raise ConfigError(f"type= has {part.annotation!r:.80}, which cannot be sent: {advice}")
        super().__init__(partial(self._first_use, self._convert), is_result=True)
        self.annotation, self._codec = annotation, compiled.codec
        self._exact = LazyCodec(lambda: _Checked(compiled.codec))  # it converts nothing, and drops no field
        # This one passes over kept fields.
        self._reread = LazyCodec(self._first_use, is_result=True)
        classes = [part for part in walk(annotation, _hints_in) if isinstance(part, type)]
        self.holds_secret = any(getattr(codec_of(kind), "tag", "") == SECRET for kind in classes)
        self._holds_model = any(map(is_model, classes))
        self.may_bypass_pack = self._holds_model and any(map(registered_codec, filter(is_dataclass, classes)))
        """Whether pydantic formats the values for HTTP, and knows the fields of a registered class in them."""
        self.holds_objects = any(map(is_record, classes))
        """Whether a stored value may have fields that the present classes lack."""
        self.on_dropped: _OnDropped = lambda _: None
        """Gets the name of each such field with data that a strict model reads past. A store sets it."""
        self.tuples = bare_tuples(compiled.codec)

    def _first_use(self, convert: Callable[[Any], Any] | None = None) -> Codec:
        _check_resolved(self.annotation)  # only now, because its module may define a name after the type=
        return _Checked(self._codec, convert, self.annotation, lambda field: self.on_dropped(field))  # noqa: PLW0108

    def pack(self, value: Any, maximum: int, encode: Callable[..., bytes] = encode_stored) -> Packed:
        """Pack a value with ``encode``, and raise `UnsupportedPayload` unless it has the type."""
        token = REFUSES_WIDE.set(True)
        try:
            packed = encode(value, "value", self, maximum=maximum)
        finally:
            REFUSES_WIDE.reset(token)
        _keeping(
            KEEPING.get() and StoredFields(), check_readable, packed, self._reread
        )  # it keeps nothing of this copy
        return Packed(packed)

    def read_for_writing(self, read: Callable[[], Any]) -> tuple[Any, StoredFields]:
        """Call a function that reads an item of a store. Return the item, and the fields that its classes lack."""
        item = _keeping(kept := StoredFields(), read)
        if kept.objects:
            kept.extras_in({"value": convert(item.value, "value", self)})  # so that it knows the places of the objects
        return item, kept

    def pack_stored(self, value: Any, maximum: int, kept: StoredFields | None = None) -> bytes:
        """Like `pack`, for a store, and with the fields that were ``kept``. Raises `Mismatch` instead of losing one."""
        if not self.holds_objects:
            return bytes(self.pack(value, maximum))
        if kept is not None:
            kept.extras_in({"value": convert(value, "value", self)})
            if kept.refusal is not None:
                raise Mismatch(kept.refusal.reason)
        return bytes(_keeping(kept or StoredFields(), self.pack, value, maximum))

    def for_http(self, value: Any) -> Any:
        """Return a value as plain data, without excluded fields. Pydantic formats its models, with their aliases."""
        if self._holds_model:
            return sys.modules["pydantic_core"].to_jsonable_python(value, by_alias=True, fallback=_plain_form)
        plain = decode_plain(serving(encode, value, "value", self))
        with suppress(TypeError):  # bytes have no JSON form
            return json.loads(json.dumps(plain, default=datetime.isoformat))
        return plain

    def _convert(self, plain: Any) -> Any:
        """Build a value from JSON, or from the plain data that an untyped reader gets. Raises `Mismatch`."""
        try:
            value = self.inner.from_json(plain)
        except Mismatch:
            with suppress(Mismatch, ValueError, TypeError, AttributeError, OverflowError):  # the first error says more
                return decode(pack_tree(self.inner.from_plain(plain)), "", self._exact)
            raise
        if (kept := KEEPING.get()) is not None:
            try:
                _check_nothing_dropped(plain, value)
            except Mismatch as error:
                kept.refusal = error
        return value


def _keeping(kept: StoredFields | None, function: Callable[..., Any], *args: Any) -> Any:
    token = KEEPING.set(kept)
    try:
        return function(*args)
    finally:
        KEEPING.reset(token)


def check_served(kind: ValueType | None) -> None:
    """Raise `ConfigError` if `ValueType.for_http` would show the fields of a dataclass that has its own ``pack``."""
    if kind is None or not kind.may_bypass_pack:
        return

    from pydantic import TypeAdapter  # noqa: PLC0415 - it is optional

    # The tuple lets the adapter take a config, which it refuses for a model.
    schema: Any = TypeAdapter(cast("Any", tuple)[kind.annotation], config={"arbitrary_types_allowed": True}).core_schema
    definitions = {one["ref"]: one for one in schema.get("definitions", ())}  # they count where they are used
    waiting = [schema | {"definitions": ()}]
    for part in waiting:
        match part:
            case {"serialization_exclude": True} | {"serialization": {"type": "function-plain"}}:
                continue
            case {"type": "dataclass", "cls": cls} if registered_codec(cls):
                raise ConfigError(
                    f"pydantic would serve all fields of {cls.__qualname__}, and not what the pack of register_type"
                    " returns: give the model's field a PlainSerializer, such as that pack or dataclasses.asdict, or"
                    " exclude the field"
                )
            case dict():
                waiting += [*part.values(), definitions.pop(str(part.get("schema_ref")), None)]
            case list() | tuple():
                waiting += part


def _plain_form(value: Any) -> Any:
    """Return plain data for an object that pydantic cannot format, such as a registered one or a numpy array."""
    for kind in type(value).__mro__:
        if isinstance(codec := codec_of(kind), ArrayCodec):
            return value.tolist()
        if isinstance(codec, ValueCodec):
            return codec.pack(value).plain
    raise TypeError(f"{type(value).__qualname__} has no JSON form: give its field a serializer")


def _hints_in(kind: Any) -> Iterable[Any]:
    if isinstance(kind, NewType):
        return [kind.__supertype__]
    if not isinstance(kind, type):
        return [kind.__value__] if is_alias(kind) else []
    if is_model(kind) and kind is not sys.modules["pydantic"].BaseModel:
        cast("Any", kind).model_rebuild(raise_errors=False)  # resolves names that were defined later
        return record_of(kind).hints().values()
    if is_dataclass(kind):
        return [*record_of(kind).hints().values(), *getattr(kind, "__orig_bases__", ())]
    return class_hints(kind).values() if is_typed_dict(kind) or is_named_tuple(kind) else []


def _sent_hints_in(kind: Any) -> Iterable[Any]:
    """Like `_hints_in`, but return no annotations for a registered class, because it converts its own fields."""
    return [] if isinstance(kind, type) and registered_codec(kind) else _hints_in(kind)


def value_type_of(annotation: Any) -> ValueType | None:
    """Return the `ValueType` of a ``type=``, or None if that allows any value. Raises `ConfigError`."""
    if annotation is None or annotation is Any or annotation is object:
        return None
    try:
        return _shared_type(annotation, repr(annotation))
    except TypeError:  # it cannot be hashed
        return ValueType(annotation)


@lru_cache(maxsize=1024)
def _shared_type(annotation: Any, _text: str) -> ValueType:
    """Return the cached `ValueType` of an annotation.

    ``_text`` is part of the cache key, because unions with the same members in another order compare equal.
    """
    return ValueType(annotation)


def check_readable(packed: bytes, codec: LazyCodec) -> Any:
    """Decode and return a value that this program has packed. Raises `UnsupportedPayload` if it cannot be decoded."""
    try:
        return decode(packed, "value", codec)
    except PayloadError as error:
        raise UnsupportedPayload(str(error), path=error.path) from error


class _Checked(RecursiveCodec):
    """A codec like ``inner`` that refuses values of other types, which an ordinary codec would pass on.

    If ``convert`` is given, it is tried on a refused value that has no tags.
    """

    unpacks = True

    def __init__(
        self,
        inner: Codec,
        convert: Callable[[Any], Any] | None = None,
        annotation: Any = None,
        on_dropped: _OnDropped = lambda _: None,
    ) -> None:
        self.parts = (inner,)
        self._on_dropped = on_dropped
        self._convert = convert
        self._annotation = annotation

    def unpack(self, value: Any) -> Any:
        if type(value) is self._annotation and type(value) in SCALARS:  # the check would be most of such a read
            return value
        try:
            _check(value, self.parts[0], self._on_dropped)
        except Mismatch:
            if self._convert is None or _has_tags(value):  # then it was written with another type
                raise
            return self._convert(value)
        return super().unpack(value)


def _has_tags(value: Any) -> bool:
    return type(value) is Tagged or any(_has_tags(part) for _, part, _ in untyped_parts(value))


def _check(value: Any, codec: Codec, on_dropped: _OnDropped, *, in_model: bool = False) -> None:
    """Raise `Mismatch` unless ``value`` has the type of ``codec``.

    A pydantic model validates its own parts, except for dataclass objects.
    """
    if choices := [choice for choice in codec.choices(value) if not in_model or choice.children(value) is not None]:
        first_fit(choices, lambda choice: _check_choice(value, choice, on_dropped, in_model=in_model))


def _check_choice(value: Any, codec: Codec, on_dropped: _OnDropped, *, in_model: bool) -> None:
    parts = codec.children(value)
    is_open = in_model or isinstance(codec, TypedDictCodec)
    fits = codec.matches(value) if parts is None else is_open or codec.matches_shallowly(value)
    if not fits or (codec.literals and value not in codec.literals):
        got = value.tag if type(value) is Tagged else type(value).__qualname__
        raise Mismatch(f"this value of type {got!r:.200} does not fit the type= that was given")
    may_be_none = codec.record.none_by_default if isinstance(codec, DataclassCodec) else ()
    in_model = isinstance(codec, ModelCodec) or (in_model and not isinstance(codec, DataclassCodec))
    for place, part, inner in parts or ():
        is_plain = inner is PLAIN or (type(inner) is PlainCodec and not inner.literals and inner.matches(part))
        if not (is_plain or (part is None and place in may_be_none)):
            convert_at(place, partial(_check, codec=inner, on_dropped=on_dropped, in_model=in_model), part)
    for field in codec.dropped(value) if isinstance(codec, ModelCodec) and parts is not None else ():
        on_dropped(field)
    if isinstance(codec, TypedDictCodec):
        for problem in key_problems(value, codec, allows_unknown=True):
            raise Mismatch(problem)


def _check_nothing_dropped(plain: Any, value: Any) -> None:
    """Raise `Mismatch` if a model in a value has ignored a key of the plain data from which it was built."""
    kind = type(value)
    if getattr(kind, "__pydantic_root_model__", False):
        _check_nothing_dropped(plain, value.root)
    elif type(plain) is dict and is_record(kind) and registered_codec(kind) is None:
        names = input_names(kind)
        for key, part in plain.items():
            if key in names:
                _check_nothing_dropped(part, getattr(value, names[key], None))
            elif part is not None and getattr(kind, "model_config", {}).get("extra") is None:
                raise unknown_field(kind.__qualname__, key)
    elif type(plain) is dict and isinstance(value, dict):
        for key, item in zip(plain, value.values(), strict=False):  # the keys may have been converted, or reordered
            _check_nothing_dropped(plain[key], value.get(key, item))
    elif type(plain) is list and isinstance(value, (list, tuple, set, frozenset)):
        for part, item in zip(plain, value, strict=False):
            _check_nothing_dropped(part, item)


def _check_resolved(annotation: Any) -> None:
    """Raise `ConfigError` for a class with an unresolved field, unless that field is known to need no conversion."""
    problems = [
        text
        for codec in map(codec_of, walk(annotation, _sent_hints_in))
        if isinstance(codec, (DataclassCodec, NamedTupleCodec, TypedDictCodec))
        for name, text in unresolved_in(codec.kind, names_in(codec.kind)).items()
        if not isinstance(codec, DataclassCodec) or name in codec.record.names
        if not _is_plain_collection(codec.kind, name)
    ]
    if problems:
        raise ConfigError(
            f"in type=, {problems[0]} cannot be resolved: import its type outside `if TYPE_CHECKING:` and outside any"
            " function, and name a nested class as `Outer.Inner`"
        )


def _is_plain_collection(kind: type, name: str) -> bool:
    """Return whether a field is like ``Sequence[str]``. Linters move the import of such names to `TYPE_CHECKING`."""
    hint = hints_of(kind, vars(abc) | names_in(kind)).get(name)
    return hint is not None and not any(part.packs or part.unpacks for part in all_parts(codec_of(hint)))
