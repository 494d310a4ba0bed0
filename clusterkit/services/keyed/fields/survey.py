"""Finds out which fields are certain to be loaded as they are, without loading them. This module is pure.

A field is *regular* if each of its parts has exactly the type that its codec builds, and loading runs none of the
user's code. Other fields are loaded on trial and compared (`clusterkit.services.keyed.fields.forms`), which is many
times slower. In doubt, a field counts as irregular.

This runs for every change. All values at the same place of an annotation are looked at together, such as the prices of
all lines of a cart, so that the loops run in C.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import UTC, datetime, time, timezone
from itertools import chain
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

from clusterkit.core.values.checksums import shape_of
from clusterkit.core.values.codecs.base import PLAIN, SCALARS, Codec, all_parts
from clusterkit.core.values.codecs.containers import (
    DictCodec,
    ListCodec,
    NamedTupleCodec,
    SetCodec,
    TupleCodec,
    TypedDictCodec,
)
from clusterkit.core.values.codecs.objects import DataclassCodec, ObjectCodec, registered_codec
from clusterkit.core.values.codecs.singles import BytearrayCodec, EnumCodec, FlagCodec, PlainCodec, ValueCodec
from clusterkit.core.values.codecs.zones import zone_name
from clusterkit.core.values.hints import is_named_tuple
from clusterkit.core.values.payload_checks import MAX_DEPTH, MAX_WIDTH, STR_ONLY
from clusterkit.core.values.records import is_record, record_of
from clusterkit.services.keyed.fields.inferred import InferredCodec

_flat = chain.from_iterable
_ANY_LIST, _ANY_DICT = ListCodec(PLAIN), DictCodec(dict, PLAIN, PLAIN)
Look = Callable[["Survey", list[Any], Any, int], None]


@dataclass(frozen=True, slots=True)
class Rule:
    """The facts about the values of one class at one place of an annotation, and how to look at their parts."""

    is_regular: bool
    is_plain: bool
    is_mutable: bool
    look: Look | None
    codec: Codec
    keeps_scalars: bool = False
    """Whether the values are lists, sets or dicts whose codec converts none of their scalars."""


Rules = dict[tuple[Codec, type], Rule]


class Survey:
    """One look at the fields of one actor. ``rules`` is a cache that all surveys of a class share."""

    __slots__ = ("_field", "_rules", "_seen", "bytearrays", "irregular", "is_plain", "named_tuples", "shared")

    def __init__(self, rules: Rules) -> None:
        self.irregular: set[str] = set()
        self.is_plain = True
        """Whether the values are a valid payload as they are, without any tag or time zone."""
        self.shared: dict[str, tuple[str, type]] = {}
        """By field that shares a mutable object: the field in which the object was first seen, and its class."""
        self.named_tuples: dict[str, set[type]] = {}
        """The classes of the named tuples in each field."""
        self.bytearrays: set[str] = set()
        """The fields that hold a `bytearray`, which has the same fingerprint as `bytes`."""
        self._rules = rules
        self._field = ""
        self._seen: dict[int, str] = {}  # the field of each mutable object, by its id

    @property
    def is_ready(self) -> bool:
        """Whether the values can be packed without being converted or checked."""
        return self.is_plain and not self.irregular

    def add(self, name: str, value: Any, codec: Codec) -> None:
        """Add one field to the survey. The shortcuts in this method make a small change a few per cent faster."""
        self._field = name
        if (rule := self._rules.get((codec, type(value)))) is None or not rule.is_regular:
            self.look([value], codec, 2)
        elif rule.look is None and not rule.is_mutable:
            self.is_plain &= rule.is_plain
        elif (
            rule.keeps_scalars
            and id(value) not in self._seen
            and len(value) <= MAX_WIDTH
            and (STR_ONLY if type(value) is dict else SCALARS).issuperset(map(type, value))
            and (type(value) is not dict or SCALARS.issuperset(map(type, value.values())))
        ):
            self._seen[id(value)] = name
            self.is_plain &= rule.is_plain
        else:
            self.look([value], codec, 2)

    def look(self, values: list[Any], codec: Codec, depth: int) -> None:
        """Survey ``values``, which all belong to the same part of an annotation, and then survey their contents."""
        kinds = set(map(type, values))
        for kind in kinds:
            if (rule := self._rules.get((codec, kind))) is None:
                rule = self._rules[codec, kind] = _rule(codec, kind)

            if not rule.is_regular:
                self.irregular.add(self._field)
            if not rule.is_plain:
                self.is_plain = False

            # Go on to the parts of the values. A mutable object is entered only once, even if it is shared.
            if rule.look is not None or rule.is_mutable:
                same = values if len(kinds) == 1 else [value for value in values if type(value) is kind]
                if rule.is_mutable:
                    same = self._unseen(same)
                if is_named_tuple(kind):
                    self.named_tuples.setdefault(self._field, set()).add(kind)
                elif kind is bytearray:
                    self.bytearrays.add(self._field)
                if depth > MAX_DEPTH:
                    self.is_plain = False  # packing them raises the error
                elif rule.look is not None and same:
                    rule.look(self, same, rule.codec, depth + 1)

    def _unseen(self, values: list[Any]) -> list[Any]:
        """Return the ``values`` that the survey has not seen yet, and record the other values as shared objects."""
        seen, ids = self._seen, dict.fromkeys(map(id, values), self._field)
        if len(ids) == len(values) and seen.keys().isdisjoint(ids.keys()):
            seen.update(ids)
            return values
        unseen = []
        for value in values:
            if id(value) in seen:
                self.shared.setdefault(self._field, (seen[id(value)], type(value)))
            else:
                seen[id(value)] = self._field
                unseen.append(value)
        return unseen

    def _all(self, containers: list[Any], parts: Iterable[Any]) -> list[Any]:
        parts = list(parts)
        if len(parts) > MAX_WIDTH and max(map(len, containers)) > MAX_WIDTH:
            self.is_plain = False
        return parts

    def look_at_elements(self, values: list[Any], codec: Codec, depth: int) -> None:
        """Survey the elements of lists or sets."""
        self.look(self._all(values, _flat(values)), codec.parts[0], depth)

    def look_at_places(self, values: list[Any], codec: TupleCodec, depth: int) -> None:
        """Survey the elements of tuples."""
        lengths = set(map(len, values))
        if all(codec.matches_shallowly([None] * length) for length in lengths) and len(codec.parts) == 1:
            self.look_at_elements(values, codec, depth)
        elif lengths == {len(codec.parts)}:
            for column, part in zip(zip(*values, strict=True), codec.parts, strict=True):
                self.look(list(column), part, depth)
        else:
            self.irregular.add(self._field)
            self.look_at_elements(values, _ANY_LIST, depth)

    def look_at_items(self, values: list[Any], codec: DictCodec, depth: int) -> None:
        """Survey the keys and values of dicts."""
        keys = self._all(values, _flat(values))
        if not STR_ONLY.issuperset(map(type, keys)):
            self.is_plain = False
        self.look(keys, codec.parts[0], depth)
        self.look([*_flat(map(type(values[0]).values, values))], codec.parts[1], depth)

    def look_at_text_items(self, values: list[Any], codec: DictCodec, depth: int) -> None:
        """Like `look_at_items`, but faster for the commonest case: a `dict` with text keys that need no converting."""
        if STR_ONLY.issuperset(map(type, _flat(values))):
            self.look(self._all(values, _flat(map(dict.values, values))), codec.parts[1], depth)
        else:
            self.look_at_items(values, codec, depth)

    def look_at_default_items(self, values: list[Any], codec: DictCodec, depth: int) -> None:
        """Survey the factories, keys and values of default dicts."""
        factory = codec.kind({}).default_factory
        if any(value.default_factory is not factory for value in values):
            self.irregular.add(self._field)
        self.look_at_items(values, codec, depth)

    def look_at_keys(self, values: list[Any], codec: TypedDictCodec, depth: int) -> None:
        """Survey the values of typed dicts."""
        if codec.places.keys() >= set(_flat(values)) and STR_ONLY.issuperset(map(type, _flat(values))):
            for key, part in codec.places.items():
                self.look([value[key] for value in values if key in value], part, depth)
        else:
            self.irregular.add(self._field)
            self.look_at_items(values, _ANY_DICT, depth)

    def look_at_fields(self, values: list[Any], codec: Codec, depth: int) -> None:
        """Survey the fields of dataclass objects or models."""
        kind: Any = type(values[0])
        names, codecs = shape_of(kind), getattr(codec, "codecs", {})
        attributes: list[dict[str, Any]] = [value.__dict__ for value in values] if kind.__dictoffset__ else []
        if self._field not in self.irregular:
            if not names.keys() >= set(_flat(attributes)):
                self.irregular.add(self._field)
        elif attributes and names.keys() == attributes[0].keys():  # only shared objects are still of interest
            names = {} if SCALARS.issuperset(map(type, _flat(map(dict.values, attributes)))) else names
        for name in names:
            self.look([getattr(value, name, None) for value in values], codecs.get(name, PLAIN), depth)

    def look_at_zones(self, values: list[Any], _codec: Codec, _depth: int) -> None:
        """Survey the time zones of datetimes or times."""
        for value in values:
            zone = value.tzinfo
            is_zone_saved = type(zone) is ZoneInfo and zone.key and type(value) is datetime
            is_offset = zone is UTC or (type(zone) is timezone and not zone_name(value))
            if not (is_zone_saved or is_offset or zone is None):
                self.irregular.add(self._field)


def converts(codec: Codec) -> bool:
    """Return whether a codec may load a plain value as another type."""
    return any(part.unpacks for part in all_parts(codec))


def _rule(codec: Codec, kind: type) -> Rule:
    choices = [codec.for_class(kind)] if isinstance(codec, InferredCodec) else codec.choices(None)
    if kind in SCALARS:
        is_kept = kind is type(None) or not any(choice.unpacks and not choice.parts for choice in choices)
        return Rule(is_kept, is_plain=True, is_mutable=False, look=None, codec=PLAIN)
    if registered_codec(kind):  # its `unpack` may fail
        return Rule(is_regular=False, is_plain=False, is_mutable=is_mutable(kind), look=None, codec=PLAIN)
    if kind in (list, dict) and not any(part.packs or part.unpacks for part in all_parts(codec)):
        choices = [PLAIN]
    is_container = issubclass(kind, (list, tuple, Mapping, AbstractSet))
    is_regular, look, inner = (_container_rule if is_container else _value_rule)(choices, kind)
    is_ambiguous = len(choices) > 1 and PLAIN in choices
    is_plain = issubclass(kind, (*SCALARS, list, tuple, dict))
    keeps_scalars = kind in (list, set, dict) and isinstance(inner, (ListCodec, SetCodec, DictCodec))
    return Rule(
        is_regular=is_regular and not is_ambiguous,
        is_plain=is_plain,
        is_mutable=is_mutable(kind),
        look=look,
        codec=inner,
        keeps_scalars=keeps_scalars and not converts(inner),
    )


def _value_rule(choices: list[Codec], kind: type) -> tuple[bool, Look | None, Codec]:
    """Return whether a value of ``kind`` is loaded as that class, the method that surveys its parts, and its codec."""
    codec = next((choice for choice in choices if _builds(choice, kind)), PLAIN)
    others = [choice for choice in choices if choice is not codec and getattr(choice, "kinds", ()) != (type(None),)]
    if issubclass(kind, (datetime, time)):
        return kind in (datetime, time), Survey.look_at_zones, codec
    if not issubclass(kind, (*SCALARS, bytearray)):  # it is tagged, so only a codec with the same tag can take it
        others = [choice for choice in others if getattr(choice, "tag", "") == getattr(codec, "tag", None)]
    if is_record(kind):
        is_passive = isinstance(codec, DataclassCodec) and not hasattr(kind, "__post_init__")
        return is_passive and not others, Survey.look_at_fields, codec
    return codec is not PLAIN and not others, None, codec


def _builds(codec: Codec, kind: type) -> bool:
    if isinstance(codec, BytearrayCodec):
        return kind is bytearray
    if isinstance(codec, ValueCodec) and codec.tag == "Path":
        return issubclass(kind, Path) and type(codec.unpack(codec.pack(kind()))) is kind
    return isinstance(codec, (ObjectCodec, ValueCodec, EnumCodec, FlagCodec)) and codec.kind is kind


def is_mutable(kind: Any) -> bool:
    """Return whether the objects of a class can be changed in place."""
    return not record_of(kind).is_frozen if is_record(kind) else kind.__hash__ is None


def _container_rule(choices: list[Codec], kind: type) -> tuple[bool, Look | None, Codec]:
    """Return whether a container is loaded as its own class, the method that surveys its parts, and their codec."""
    is_sequence, is_mapping = issubclass(kind, (list, tuple)), issubclass(kind, Mapping)
    family: Any = ListCodec if is_sequence else DictCodec | TypedDictCodec if is_mapping else SetCodec
    untyped: Codec = _ANY_DICT if is_mapping else _ANY_LIST
    fitting = [untyped if choice is PLAIN else choice for choice in choices if not isinstance(choice, PlainCodec)]
    fitting = [choice for choice in fitting if isinstance(choice, family)]
    if len(fitting) != 1:
        return False, Survey.look_at_items if is_mapping else Survey.look_at_elements, untyped
    [codec] = fitting
    if isinstance(codec, TupleCodec):
        return kind is (codec.kind if isinstance(codec, NamedTupleCodec) else tuple), Survey.look_at_places, codec
    if isinstance(codec, TypedDictCodec):
        return kind is dict, Survey.look_at_keys, codec
    if isinstance(codec, DictCodec):
        return _dict_rule(codec, kind)
    if isinstance(codec, SetCodec):
        return kind in (set, frozenset) and codec.kind in (None, kind), Survey.look_at_elements, codec
    return kind is list, Survey.look_at_elements, codec


def _dict_rule(codec: DictCodec, kind: type) -> tuple[bool, Look, Codec]:
    is_regular = type(codec.kind({})) is kind
    if kind is dict and not converts(codec.parts[0]):
        return is_regular, Survey.look_at_text_items, codec
    return (
        is_regular,
        Survey.look_at_default_items if is_regular and kind is defaultdict else Survey.look_at_items,
        codec,
    )
