"""Codecs for lists, tuples, sets, dictionaries and unions.

Tuples, named tuples and enums that are a str or a number are sent without their class, and a `defaultdict` without its
factory. The sender refuses such a value if the receiver's annotation would make something else of it.
"""

import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from collections.abc import Set as AbstractSet
from contextlib import suppress
from contextvars import ContextVar, copy_context
from enum import Enum
from functools import cached_property, partial
from itertools import chain, permutations, repeat
from typing import Any, TypeVar, cast

from clusterkit.core.values.codecs.base import (
    PLAIN,
    SCALARS,
    Children,
    Codec,
    JsonShape,
    SavedMessage,
    Tagged,
    all_parts,
    convert_at,
    is_sendable,
    map_parts,
    unfit,
)
from clusterkit.core.values.codecs.singles import EnumCodec, FlagCodec, PlainCodec, is_numpy_time
from clusterkit.core.values.field_checks import Mismatch, first_fit, summary, unadorned
from clusterkit.core.values.hints import required_keys
from clusterkit.core.values.wide import MAX_WIDTH, REFUSES_WIDE

T = TypeVar("T")

_SEQUENCES = (list, tuple)
_STR_ONLY = frozenset({str})
_REFUSES_LOSSES: ContextVar[bool] = ContextVar("clusterkit_refuses_losses", default=True)


def allowing_losses[T](pack: Callable[..., T], *args: Any, **kwargs: Any) -> T:
    """Call a function that packs, without refusing a value whose class or factory its annotation would not restore.

    This is for saved state, which records them itself, and for an annotation that is not the receiver's.
    """
    (context := copy_context()).run(_REFUSES_LOSSES.set, False)
    return context.run(pack, *args, **kwargs)


class ListCodec(Codec):
    """Lists and other sequences, which arrive as a list."""

    is_open = True  # whether one codec is for all elements

    def __init__(self, element: Codec) -> None:
        self.parts = (element,)

    def pack(self, value: Any) -> Any:
        """Pack each element. A numpy array becomes a list first."""
        value = _listed(value)
        if not isinstance(value, _SEQUENCES) or SCALARS.issuperset(map(type, value)) or _is_too_wide(value):
            return value
        return [convert_at(index, self.codec_at(index).pack, item) for index, item in enumerate(value)]

    def unpack(self, value: Any) -> Any:
        """Unpack each element."""
        if type(value) is not list:
            return super().unpack(value)
        if self.is_open and type(self.parts[0]) is PlainCodec and SCALARS.issuperset(map(type, value)):
            return value[:]  # a validator may change it, but not the tree that the loader compares it with
        return [convert_at(index, self.codec_at(index).unpack, item) for index, item in enumerate(value)]

    def matches(self, value: Any) -> bool:
        """Return whether the value is a list whose elements match."""
        return self.matches_shallowly(value) and all(
            self.codec_at(index).matches(item) for index, item in enumerate(value)
        )

    def matches_shallowly(self, value: Any) -> bool:
        """Return whether the value is a list."""
        return type(value) is list

    def codec_at(self, index: int) -> Codec:  # noqa: ARG002 - a tuple has a codec for each place
        """Return the codec of the element at an index."""
        return self.parts[0]

    def children(self, tree: Any) -> Children | None:
        """Return the elements of a list."""
        if type(tree) is not list:
            return None
        return ((index, part, self.codec_at(index)) for index, part in enumerate(tree))

    def from_plain(self, value: Any) -> Any:
        """Convert each element."""
        if type(value) not in _SEQUENCES:
            return super().from_plain(value)
        return [self.codec_at(index).from_plain(item) for index, item in enumerate(value)]

    def from_json(self, value: Any) -> Any:
        """Convert each element."""
        if not self.matches_shallowly(value):
            raise unfit(value)
        return [convert_at(index, self.codec_at(index).from_json, item) for index, item in enumerate(value)]

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        return ["list", self.parts[0].json_shape(depth, is_lax=is_lax)]


def _is_too_wide(container: Sized) -> bool:
    return len(container) > MAX_WIDTH and REFUSES_WIDE.get()


def _listed(value: Any) -> Any:
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.ndarray):
        return value
    return list(value) if value.dtype.kind in "mM" and value.ndim else value.tolist()  # which makes ints of some dates


class TupleCodec(ListCodec):
    """Tuples, which are sent as lists. Each place has its own codec, but ``tuple[T, ...]`` has one for all."""

    unpacks = True

    def __init__(self, places: Sequence[Codec], *, is_open: bool) -> None:
        self.parts = tuple(places)
        self.is_open = is_open

    def unpack(self, value: Any) -> Any:
        """Turn a list into a tuple."""
        made = super().unpack(value)
        return tuple(made) if type(value) is list else made

    def matches_shallowly(self, value: Any) -> bool:
        """Return whether the value is a list of the right length."""
        return type(value) is list and (self.is_open or len(value) == len(self.parts))

    def codec_at(self, index: int) -> Codec:
        """Return the codec of the element at an index."""
        if self.is_open:
            return self.parts[0]
        return self.parts[index] if index < len(self.parts) else PLAIN

    def from_json(self, value: Any) -> Any:
        """Turn a list into a tuple."""
        return tuple(super().from_json(value))

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        if self.is_open:
            return super()._json_shape(depth, is_lax=is_lax)
        return ["tuple", [part.json_shape(depth, is_lax=is_lax) for part in self.parts]]


class NamedTupleCodec(TupleCodec):
    """Named tuples, sent as lists. Trailing fields with defaults may be missing, for the sake of older senders."""

    def __init__(self, kind: Any, places: Sequence[Codec]) -> None:
        super().__init__(places, is_open=False)
        self.kind = kind

    def unpack(self, value: Any) -> Any:
        """Turn a list into the named tuple. A list of a wrong length stays a list."""
        if not self.matches_shallowly(value):
            return PLAIN.unpack(value)
        missing = self.kind._fields[len(value) :]
        return self.kind._make([*super().unpack(value), *map(self.kind._field_defaults.get, missing)])

    def matches_shallowly(self, value: Any) -> bool:
        """Return whether the value is a list of a possible length."""
        if type(value) is not list:
            return False
        longest = len(self.kind._fields)
        return longest - len(self.kind._field_defaults) <= len(value) <= longest

    def from_json(self, value: Any) -> Any:
        """Turn a list into the named tuple."""
        parts = super().from_json(value)
        try:
            return self.kind(*parts)
        except TypeError as error:
            raise Mismatch(summary(error)) from error

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        if is_lax:
            return None  # in a model, its fields may have validators
        return ["list", None] if self.kind._field_defaults else super()._json_shape(depth, is_lax=False)


def _hashable(value: Any) -> Any:
    """Turn a list back into a tuple, because set elements and keys cannot have been lists."""
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(map(_hashable, value))
    return tuple(map(_hashable, value)) if type(value) in _SEQUENCES else value


def _all_hashable(values: list[Any]) -> Iterable[Any]:
    return values if SCALARS.issuperset(map(type, values)) else map(_hashable, values)


class SetCodec(Codec):
    """Sets and frozensets."""

    packs = True

    def __init__(self, kind: Callable[[Any], Any] | None, element: Codec) -> None:
        self.kind = kind  # None: set or frozenset, as it was sent
        self.parts = (element,)
        self.elements = ListCodec(element)

    def pack(self, value: Any) -> Any:
        """Turn a set into a tagged list."""
        if not isinstance(value, AbstractSet):
            return value
        tag = "frozenset" if isinstance(value, frozenset) else "set"
        if _is_too_wide(value) or (type(self.parts[0]) is PlainCodec and SCALARS.issuperset(map(type, value))):
            return Tagged(tag, list(value))
        return Tagged(tag, [convert_at(item, self.parts[0].pack, item) for item in value])

    def unpack(self, value: Any) -> Any:
        """Turn a tagged list into a set. An untagged list stays a list."""
        if type(value) is not Tagged or value.tag not in _SETS or type(value.value) is not list:
            return super().unpack(value)
        return self.collect(value.tag, self.elements.unpack(value.value))

    def collect(self, tag: str, elements: list[Any]) -> Any:
        """Make the set of unpacked elements. Raises `Mismatch`."""
        try:
            return (self.kind or _SETS[tag])(_all_hashable(elements))
        except TypeError as error:
            raise Mismatch(f"invalid set: {error}") from error

    def matches(self, value: Any) -> bool:
        """Return whether the value is a set whose elements match."""
        is_kind = self.matches_shallowly(value) and self.kind in (None, _SETS[value.tag])
        return is_kind and self.elements.matches(value.value)

    def matches_shallowly(self, value: Any) -> bool:
        """Return whether the value is a set."""
        return type(value) is Tagged and value.tag in _SETS

    def children(self, tree: Any) -> Children | None:
        """Return the elements of a set."""
        return self.elements.children(tree.value) if self.matches_shallowly(tree) else None

    def from_plain(self, value: Any) -> Any:
        """Turn a list into a set."""
        if type(value) is not list:
            return super().from_plain(value)
        return Tagged("frozenset" if self.kind is frozenset else "set", self.elements.from_plain(value))

    def from_json(self, value: Any) -> Any:
        """Turn a list into a set."""
        elements = self.elements.from_json(value)
        try:
            return (self.kind or set)(elements)
        except TypeError as error:
            raise Mismatch(summary(error)) from error

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        return ["list", self.parts[0].json_shape(depth, is_lax=is_lax)]


_SETS: dict[str, Callable[[Any], Any]] = {"set": set, "frozenset": frozenset}


class DictCodec(Codec):
    """Dictionaries. They are sent as a map if all keys are str, and otherwise as a tagged ``[keys, values]``."""

    def __init__(self, kind: Callable[[Any], Any], key: Codec, value: Codec) -> None:
        self.kind = kind
        self._is_defaultdict = isinstance(kind, partial)
        self.packs = self._is_defaultdict or not key.matches("")
        self.unpacks = kind is not dict
        self.parts = (key, value)
        self.sides = TupleCodec([ListCodec(key), ListCodec(value)], is_open=False)  # of the content of a "map"

    def pack(self, value: Any) -> Any:
        """Pack keys and values."""
        if not isinstance(value, Mapping):
            return value
        if self._is_defaultdict and _REFUSES_LOSSES.get() and not has_same_default(value, self.kind({})):
            raise Mismatch(
                "a defaultdict is sent without its factory, and its annotation would give missing keys another value:"
                " annotate it as defaultdict[K, V] and use V as the factory, or send a dict and use get(key, default)"
            )
        is_flat = _STR_ONLY.issuperset(map(type, value)) and SCALARS.issuperset(map(type, value.values()))
        if is_flat or _is_too_wide(value):
            return value if isinstance(value, dict) else dict(value)
        key_codec, value_codec = self.parts
        keys = [convert_at(key, key_codec.pack, key) for key in value]
        values = [convert_at(key, value_codec.pack, value[key]) for key in value]
        return _map_of(keys, values)

    def unpack(self, value: Any) -> Any:
        """Turn a map, or tagged keys and values, into a dictionary."""
        if not self.matches_shallowly(value):
            return super().unpack(value)
        keys, values = _sides_of(value)
        key_codec, value_codec = self.parts
        made_keys = [convert_at(key, key_codec.unpack, key) for key in keys]
        return self.collect(made_keys, [*map(convert_at, keys, repeat(value_codec.unpack), values, strict=False)])

    def collect(self, keys: list[Any], values: list[Any]) -> Any:
        """Make the dictionary of unpacked keys and values. Raises `Mismatch`."""
        try:
            made = dict(zip(_all_hashable(keys), values, strict=True))
        except TypeError as error:
            raise Mismatch(f"invalid dict: {error}") from error
        return made if self.kind is dict else self.kind(made)

    def matches(self, value: Any) -> bool:
        """Return whether the value is a dictionary whose keys and values match."""
        if not self.matches_shallowly(value):
            return False
        keys, values = _sides_of(value)
        return all(map(self.parts[0].matches, keys)) and all(map(self.parts[1].matches, values))

    def matches_shallowly(self, value: Any) -> bool:
        """Return whether the value is a dictionary."""
        return type(value) is dict or (type(value) is Tagged and value.tag == "map")

    def children(self, tree: Any) -> Children | None:
        """Return the keys of a dictionary, and then its values."""
        if not self.matches_shallowly(tree):
            return None
        keys, values = _sides_of(tree)
        places = [key if type(key) in (str, int) else index for index, key in enumerate(keys)]
        sides = zip((keys, values), self.parts, strict=True)
        return ((place, part, codec) for side, codec in sides for place, part in zip(places, side, strict=True))

    def from_plain(self, value: Any) -> Any:
        """Convert keys and values."""
        if type(value) is not dict:
            return super().from_plain(value)
        return _map_of([*map(self._key_from_plain, value)], [*map(self.parts[1].from_plain, value.values())])

    def from_json(self, value: Any) -> Any:
        """Convert keys and values."""
        if type(value) is not dict:
            raise unfit(value)
        items = value.items()
        return self.kind(
            {self._key_from_json(key): convert_at(key, self.parts[1].from_json, item) for key, item in items}
        )

    def _key_from_plain(self, key: Any) -> Any:
        """Convert a key. In a plain dict all keys are strings, even if they were numbers."""
        codec = self.parts[0]
        if type(key) is str and not codec.matches(key):
            with suppress(ValueError):
                if codec.matches(int(key)):
                    return int(key)
        return codec.from_plain(key)

    def _key_from_json(self, text: str) -> Any:
        """Convert a key, which JSON writes as a string even if it is a number."""
        try:
            return convert_at(text, self.parts[0].from_json, text)
        except Mismatch:
            with suppress(ValueError):
                key = json.loads(text)
                if not isinstance(key, (list, dict)):
                    return convert_at(text, self.parts[0].from_json, key)
            raise

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        return ["map", self.parts[1].json_shape(depth, is_lax=is_lax)]


def has_same_default(sent: Any, received: Any) -> bool:
    """Return whether a missing key gets an equal value in ``received``, if it gets any in ``sent``.

    A factory other than the receiver's is called twice, so that a counter does not pass for a constant.
    """
    factory, other = (getattr(value, "default_factory", None) for value in (sent, received))
    if factory is None or factory is other:
        return True
    with suppress(Exception):  # a factory may raise anything, and the receiver may have none
        expected = other()  # type: ignore[misc]
        return all(made == expected and has_same_default(made, expected) for made in (factory(), factory()))
    return False


def _map_of(keys: list[Any], values: list[Any]) -> Any:
    """Return the packed form of a dictionary."""
    if all(isinstance(key, str) for key in keys):
        return dict(zip(keys, values, strict=True))
    return Tagged("map", [keys, values])


def _sides_of(packed: Any) -> tuple[list[Any], list[Any]]:
    """Reverse `_map_of`. Raises `Mismatch`."""
    return (list(packed), list(packed.values())) if type(packed) is dict else map_parts(packed.value)


class TypedDictCodec(Codec):
    """Dictionaries with a codec for each known key, and ``rest`` for the others. ``kind`` is their `TypedDict`."""

    def __init__(self, places: dict[str, Codec], rest: Codec = PLAIN, kind: Any = None) -> None:
        self.kind = kind
        self.places = places
        self.rest = rest
        self.parts = (*places.values(), rest)

    def codec_at(self, key: str) -> Codec:
        """Return the codec of the value under a key."""
        return self.places.get(key, self.rest)

    def pack(self, value: Any) -> Any:
        """Pack each value."""
        return self._each(value, "pack") if isinstance(value, dict) else value

    def unpack(self, value: Any) -> Any:
        """Unpack each value."""
        return self._each(value, "unpack") if type(value) is dict else super().unpack(value)

    def matches(self, value: Any) -> bool:
        """Return whether the value is a dictionary of known keys whose values match."""
        return self.matches_shallowly(value) and all(self.places[key].matches(item) for key, item in value.items())

    def matches_shallowly(self, value: Any) -> bool:
        """Return whether the value is a dictionary of known keys."""
        return type(value) is dict and value.keys() <= self.places.keys()

    def children(self, tree: Any) -> Children | None:
        """Return the values of a dictionary."""
        if type(tree) is not dict:
            return None
        return ((key, part, self.codec_at(key)) for key, part in tree.items())

    def from_plain(self, value: Any) -> Any:
        """Convert each value."""
        if type(value) is not dict:
            return super().from_plain(value)
        return {key: self.codec_at(key).from_plain(item) for key, item in value.items()}

    def from_json(self, value: Any) -> Any:
        """Convert each value. The required keys must be there."""
        if type(value) is not dict:
            raise unfit(value)
        if missing := [key for key in self._required() if key not in value]:
            raise Mismatch(f"the key {missing[0]!r} is missing")
        return self._each(value, "from_json")

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        if is_lax:
            return None  # in a model, its fields may have validators
        return ["object", {key: part.json_shape(depth) for key, part in self.places.items()}, self._required(), False]

    @cached_property
    def required_keys(self) -> frozenset[str]:
        """The keys that every value of the `TypedDict` has."""
        return required_keys(self.kind)

    def _required(self) -> list[str]:
        return sorted(getattr(self.kind, "__required_keys__", ()))

    def _each(self, value: dict[Any, Any], way: str) -> dict[Any, Any]:
        return {
            key: convert_at(key, getattr(self.places.get(key, self.rest), way), item) for key, item in value.items()
        }


class OptionsCodec(TypedDictCodec):
    """Keyword arguments annotated with a typed dictionary: ``**options: Unpack[Options]``."""


class UnionCodec(Codec):
    """Unions: each value matches one of several codecs."""

    def __init__(self, parts: Sequence[Codec]) -> None:
        members = (part.parts if isinstance(part, UnionCodec) else (part,) for part in parts)
        self.parts = tuple(dict.fromkeys(chain.from_iterable(members)))
        # A member that names a date of numpy comes before one that would convert it to Python's.
        self._packers = sorted(self.parts, key=lambda part: not is_numpy_time(getattr(part, "kind", object)))
        self._containers = sum(bool(part.parts) or isinstance(part, RecursiveCodec) for part in self.parts)

    @cached_property
    def packs(self) -> bool:  # type: ignore[override]
        """Whether one member may read the values of another. Then `pack` must see every value, even a plain one."""
        return any(_may_misread(*pair) for pair in permutations(self.choices(None), 2))

    @cached_property
    def _classes(self) -> set[type | None]:
        return set(map(_untagged_class, all_parts(self)))

    def pack(self, value: Any) -> Any:
        """Pack with the first member that fits; else the first with a sendable result, or that changes the value.

        Raises `Mismatch` if the value, or a part of it, would be read as another class of the union.
        """
        changed = []
        for part in self._packers:
            if (first := part.pack(value)) is not value:
                if self._containers > 1 and is_sendable(first) and part.matches(_as_received(first)):
                    break  # trying the others too would double the work at each level of a recursive type
                changed.append(first)
        else:
            first = next(chain(filter(is_sendable, changed) if changed[1:] else (), changed), value)
        if self.packs and _REFUSES_LOSSES.get():
            self._check_classes(value, _as_received(first), self)
        return first

    def _check_classes(self, value: Any, tree: Any, codec: Codec) -> None:
        """Raise `Mismatch` if ``codec`` would read a part of ``tree`` as another class than it has in ``value``.

        A class that the union does not name is converted, as under any annotation. An equal value may also stand in if
        its class is a base or a subclass, or if it is an enum member of the same name.
        """
        reader = _reader_of(tree, codec)
        sent, read = type(value), _untagged_class(reader)
        if read and sent in self._classes and reader.matches_shallowly(tree):
            is_namesake = isinstance(value, Enum) and reader.unpack(tree).name == value.name
            if not (is_namesake or issubclass(sent, read) or issubclass(read, sent)):
                raise Mismatch(
                    f"this {sent.__qualname__} is sent without its class, and its union would read it as"
                    f" {read.__qualname__}: name only one of the two, or use dataclasses, named tuples with a Literal"
                    " field, or enums whose values differ"
                )

        # An object carries its class, and the unions in its fields have checked themselves.
        if reader.parts and (children := reader.children(tree)) is not None:
            keys = value if isinstance(reader, DictCodec) else ()
            items = chain(keys, value.values() if isinstance(value, Mapping) else value)
            for item, (place, part, inner) in zip(items, children, strict=False):
                if type(item) not in SCALARS:
                    convert_at(place, partial(self._check_classes, tree=part, codec=inner), item)

    def unpack(self, value: Any) -> Any:
        """Unpack with the codec that matches best; if none matches, with the first that raises no `Mismatch`."""
        for part in (_reader_of(value, self),) if self.packs else self.parts:
            if part.matches(value):
                return part.unpack(value)
        members = sorted(self.parts, key=lambda part: not part.matches_shallowly(value))
        return first_fit(members, lambda part: part.unpack(value))

    def matches(self, value: Any) -> bool:
        """Return whether one of the codecs matches."""
        return any(part.matches(value) for part in self.parts)

    def matches_shallowly(self, value: Any) -> bool:
        """Return whether one of the codecs matches."""
        return any(part.matches_shallowly(value) for part in self.parts)

    def choices(self, value: Any) -> list[Codec]:
        """Return the members. A union among them is replaced by its own members."""
        return [choice for part in self.parts for choice in part.choices(value)]

    def from_plain(self, value: Any) -> Any:
        """Pack ``value``, and return the result if it matches a member of the union.

        Otherwise, if the ``from_plain`` of exactly one member gives a fitting tree, return that tree. If no member or
        several members do, return the packed value.
        """
        packed = self.pack(value)
        if self.matches(packed):
            return packed
        trees = [(part, part.from_plain(value)) for part in self.parts]
        fitting = [tree for part, tree in trees if type(tree) is SavedMessage or part.matches(tree)]
        return fitting[0] if len(fitting) == 1 else packed  # never guess between two classes

    def from_json(self, value: Any) -> Any:
        """Convert ``value`` with the first member of the union that accepts it.

        Members that need no conversion are tried first, so ``UUID | str`` gives a str.
        """
        members = sorted(self.parts, key=lambda part: not part.matches(value))
        return first_fit(members, lambda part: part.from_json(value))

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        return ["any of", [part.json_shape(depth, is_lax=is_lax) for part in self.parts]]


def _untagged_class(codec: Codec) -> type | None:
    """Return the class that a codec gives to a received list, str or number, if it is a sequence or an enum."""
    if isinstance(codec, (NamedTupleCodec, EnumCodec, FlagCodec)):
        return cast("type", codec.kind)
    return {ListCodec: list, TupleCodec: tuple}.get(type(codec))


def _may_misread(first: Codec, second: Codec) -> bool:
    """Return whether the member ``first`` of a union may give another class to a value of ``second``, or to a part."""
    if isinstance(first, (EnumCodec, FlagCodec)) and isinstance(second, (EnumCodec, FlagCodec)):
        return type(second) is FlagCodec or any(first.matches(_as_received(member)) for member in second.kind)
    if isinstance(first, NamedTupleCodec) and isinstance(second, NamedTupleCodec):
        return first.matches_shallowly([*second.parts])
    families = (ListCodec, SetCodec, DictCodec | TypedDictCodec)
    parts = chain(all_parts(first), all_parts(second))
    is_alike = any(isinstance(first, family) and isinstance(second, family) for family in families)
    return is_alike and any(_untagged_class(part) not in (None, list) for part in parts)


def _as_received(packed: Any) -> Any:
    """Return a packed value as the receiver's codec gets it, except for the fields of objects."""
    if isinstance(packed, _SEQUENCES):
        return list(packed if SCALARS.issuperset(map(type, packed)) else map(_as_received, packed))
    if isinstance(packed, dict):
        return {_hashable(_as_received(key)): _as_received(item) for key, item in packed.items()}
    if type(packed) is Tagged and packed.tag in ("map", *_SETS):
        return Tagged(packed.tag, _as_received(packed.value))
    if type(packed) in SCALARS:
        return packed
    plain = (unadorned(packed, kind) for kind in (int, str, float, bytes) if isinstance(packed, kind))
    return bytes(packed) if type(packed) is bytearray else next(plain, packed)


def _reader_of(tree: Any, codec: Codec) -> Codec:
    """Return the first of the codec's choices among those that fit a received value best."""
    return max(
        codec.choices(tree), key=lambda one: (fits_exactly(tree, one), one.matches(tree), one.matches_shallowly(tree))
    )


def fits_exactly(tree: Any, codec: Codec) -> bool:
    """Like `Codec.matches`, but also compare the values of a `Literal`, and demand the required keys."""
    if isinstance(codec, UnionCodec):
        return any(fits_exactly(tree, part) for part in codec.parts)
    if type(tree) is SavedMessage:  # it is checked when it is built
        return True
    if not codec.parts or (children := codec.children(tree)) is None:
        return codec.matches(tree) and (not codec.literals or tree in codec.literals)
    has_keys = not isinstance(codec, TypedDictCodec) or codec.required_keys <= tree.keys()
    return has_keys and codec.matches_shallowly(tree) and all(fits_exactly(part, inner) for _, part, inner in children)


class RecursiveCodec(Codec):
    """A reference to an enclosing codec, for a recursive type. ``parts`` is set once that codec has been built."""

    def pack(self, value: Any) -> Any:
        """Pack with the codec that this recursive reference points to."""
        return self.parts[0].pack(value)

    def unpack(self, value: Any) -> Any:
        """Unpack with the codec that this recursive reference points to."""
        return self.parts[0].unpack(value)

    def matches(self, value: Any) -> bool:
        """Return whether the value matches the referenced codec, without checking the parts of the value.

        The parts would otherwise be checked again at every level of the recursion.
        """
        return self.parts[0].matches_shallowly(value)

    def choices(self, value: Any) -> list[Codec]:
        """Return the choices of the codec that this recursive reference points to."""
        return self.parts[0].choices(value)

    def from_plain(self, value: Any) -> Any:
        """Convert with the codec that this recursive reference points to."""
        return self.parts[0].from_plain(value)

    def from_json(self, value: Any) -> Any:
        """Convert with the codec that this recursive reference points to."""
        return self.parts[0].from_json(value)

    def json_shape(self, depth: int, *, is_lax: bool = False) -> JsonShape:
        """Return the shape of the codec that this recursive reference points to."""
        return self.parts[0].json_shape(depth, is_lax=is_lax)
