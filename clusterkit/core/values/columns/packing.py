"""The sender's shortcut: converts, checks and measures a value column by column.

Containers and objects of exactly the annotated classes are taken apart. All other values are converted and checked one
by one, as on the plain path.
"""

from datetime import UTC, datetime
from functools import partial
from itertools import batched, chain
from operator import attrgetter, is_, length_hint
from typing import Any

from clusterkit.core.values.codecs.base import PLAIN, SCALARS, Codec, Tagged
from clusterkit.core.values.codecs.containers import DictCodec, SetCodec, TypedDictCodec
from clusterkit.core.values.codecs.objects import ObjectCodec
from clusterkit.core.values.codecs.singles import ArrayCodec, PlainCodec
from clusterkit.core.values.codecs.zones import mark_zones
from clusterkit.core.values.columns.forms import FIELDS, GROUPS, TAGS, Budget, Column, Form, dicts_of, require
from clusterkit.core.values.columns.unpacking import ANY_DICT, ANY_LIST, SEQUENCE_CODECS, fits
from clusterkit.core.values.message_types import MessageType, type_of_class
from clusterkit.core.values.payload_checks import MAX_WIDTH, OPAQUE, SEQUENCES, STR_ONLY, check_value, least_size
from clusterkit.core.values.records import KEEPING, DataclassRecord
from clusterkit.core.values.segments import MESSAGE_EXT, TYPED_EXT

_LONG = 4_096  # bytes on average, from which the copies of strings and arrays cost more than their containers
_MUCH = 1 << 20  # bytes of such values in a column, from which the plain path is faster


class Packing:
    """Takes one value apart, and gives up beyond ``maximum`` bytes."""

    def __init__(self, maximum: int, *, may_be_wide: bool) -> None:
        self._room = maximum  # what the `least_size` so far has left of it
        self._budget = Budget()
        self._may_be_wide = may_be_wide
        self.is_wide = False
        """Whether a container has more than `MAX_WIDTH` elements. The budget keeps them all below `MAX_ITEMS`."""

    def column(self, codec: Codec, values: list[Any], depth: int = 1) -> Column:
        """Convert values that are ``depth`` levels deep. Return the same list if none of them changes."""
        kinds = set(map(type, values))
        if kinds <= SCALARS:
            if str in kinds or bytes in kinds:
                self._count(sum(map(length_hint, values)), len(values))
            return values
        self._budget.enter(depth)
        if len(kinds) > 1:
            return self._parts(codec, values, Form.groups(values, [*map(type, values)]), [], depth)

        [kind] = kinds
        writer = _writer_of(codec, kind)
        if isinstance(writer, ObjectCodec):
            column = self._objects(codec, writer, values, depth)
        elif writer is PLAIN and type(marked := type_of_class(kind)) is MessageType:
            column = self._messages(marked, values, depth)
        elif kind is dict:
            column = self._dicts(codec, ANY_DICT if writer is PLAIN else writer, values, depth)
        else:
            column = self._sequences(codec, ANY_LIST if writer is PLAIN else writer, values, depth)
        return self._one_by_one(codec, values, depth) if column is None else column

    def _parts(self, codec: Codec, values: list[Any], form: Form, codecs: list[Codec], depth: int) -> Column:
        """Convert the parts of ``values`` with ``codecs``, or their groups with their own ``codec``."""
        if form.kind == GROUPS:
            parts = [self.column(codec, group, depth) for group in form.parts]
        else:
            parts = [self.column(inner, part, depth + 1) for inner, part in zip(codecs, form.parts, strict=True)]
        return values if all(map(is_, parts, form.parts, strict=True)) else form._replace(parts=parts)

    def _count(self, size: int, strings: int | None = None) -> None:
        """Add to the size. Long ``strings`` are left to the plain path, which copies them less often."""
        self._room -= size
        require(self._room >= 0 and (strings is None or size <= max(_MUCH, strings * _LONG)))

    def _count_elements(self, containers: list[Any]) -> None:
        """Count elements before they are copied into a column, because one container may occur in many places."""
        self._count(elements := sum(map(len, containers)))
        self._budget.spend(elements)
        self.is_wide |= elements > MAX_WIDTH and max(map(len, containers)) > MAX_WIDTH
        require(self._may_be_wide or not self.is_wide)

    # Each of the following returns None for values that must be converted one by one.

    def _sequences(self, codec: Codec, writer: Any, values: list[Any], depth: int) -> Column | None:
        kind = type(values[0])
        if type(writer) is SetCodec and kind in (set, frozenset):
            self._count_elements(values)
            elements = self.column(writer.elements, [*map(list, values)], depth + 1)
            return Form(TAGS, [TYPED_EXT, kind.__name__], [elements])
        if type(writer) not in SEQUENCE_CODECS or kind not in (*SEQUENCES, getattr(writer, "kind", None)):
            return None
        self._count_elements(values)
        form = Form.lists(values) if writer.is_open else Form.places(values)
        return self._parts(codec, values, form, [*map(writer.codec_at, range(len(form.parts)))], depth)

    def _dicts(self, codec: Codec, writer: Any, values: list[Any], depth: int) -> Column | None:
        if not isinstance(writer, (DictCodec, TypedDictCodec)):
            return None
        self._count_elements(values)
        form = Form.dicts(values)
        kinds = set(map(type, keys := form.parts[0]))
        if kinds <= STR_ONLY and isinstance(writer, DictCodec):
            return self._parts(codec, values, form, [*writer.parts], depth)
        if kinds <= STR_ONLY and isinstance(writer, TypedDictCodec):
            self._count(sum(map(len, keys)))
            return self._parts(codec, values, Form.fields(values), [*map(writer.codec_at, values[0])], depth)

        # A dict without str keys is a "map", unless it is empty.
        if writer is ANY_DICT or isinstance(writer, TypedDictCodec) or any(issubclass(kind, str) for kind in kinds):
            return None
        if not all(values):
            return self._parts(codec, values, Form.groups(values, [*map(bool, values)]), [], depth)
        sides = [*zip(map(list, values), map(list, map(dict.values, values)), strict=True)]
        return Form(TAGS, [TYPED_EXT, "map"], [self.column(writer.sides, sides, depth + 1)])

    def _objects(self, codec: Codec, writer: ObjectCodec[Any], values: list[Any], depth: int) -> Column | None:
        record, kept = writer.record, KEEPING.get()
        if record.exclusions or (kept is not None and kept.objects):
            return None
        unsets: list[list[str] | None]
        if isinstance(record, DataclassRecord):
            form, unsets = _attributes(record.names, values), [writer.unset_of(values[0])] * len(values)
        else:
            form, unsets = Form.fields([*map(record.read, values)]), [*map(writer.unset_of, values)]
        if form.kind == GROUPS or not form.parts:
            return None

        # A datetime with a zone stays as it is, and its object gets a mark. Other values there would need the codec.
        fields = form.named()
        dated = {name: fields[name] for name in writer.datetime_fields if any(map(_has_zone, fields[name]))}
        if dated:
            if not all(one is None or (type(one) is datetime and one.tzinfo) for one in chain(*dated.values())):
                return None
            nodes = map(partial(Tagged, writer.tag), dicts_of(dated), unsets, strict=True)
            unsets = [mark_zones(node, dated).unset for node in nodes]
        if 0 < (unmarked := unsets.count(None)) < len(values):
            return self._parts(codec, values, Form.groups(values, [*map(type, unsets)]), [], depth)

        content = self._fields(form, writer.codecs | dict.fromkeys(dated, PLAIN), depth)
        marks = [] if unmarked else [self.column(PLAIN, unsets, depth)]
        return Form(TAGS, [TYPED_EXT, writer.tag], [content, *marks])

    def _messages(self, kind: MessageType, values: list[Any], depth: int) -> Column | None:
        if not kind.record.names:
            return None
        form = _attributes(kind.record.names, values)
        fields = self._fields(form, kind.codecs, depth)
        for name, part in form.named().items():
            if not (name in kind.plain and fits(kind.all_codecs[name], part)):
                kind.check_all(name, part)
        return Form(TAGS, [MESSAGE_EXT, kind.name], [fields])

    def _fields(self, form: Form, codecs: dict[str, Codec], depth: int) -> Form:
        self._budget.enter(depth + 1)
        self._count(fields := sum(map(len, form.parts)))
        self._budget.spend(fields)
        parts = [self.column(codecs.get(name, PLAIN), part, depth + 2) for name, part in form.named().items()]
        return form._replace(parts=parts)

    def _one_by_one(self, codec: Codec, values: list[Any], depth: int) -> Column:
        known: dict[int, Any] = {}
        size = sum(least_size(batch, known) for batch in batched(values, MAX_WIDTH, strict=False))
        self._count(size, len(values))
        self._budget.spend(size)

        # The ``pack`` of a registered class may read a file, so it must not run here and again on the plain path.
        require(OPAQUE not in known or codec is PLAIN or type(codec) is ArrayCodec)
        packed = [*map(codec.pack, values)]

        # Decimals, UUIDs and the like need their tag only once.
        if {*map(type, packed)} == {Tagged} and not any(map(attrgetter("unset"), packed)):
            tags, contents = {*map(attrgetter("tag"), packed)}, [*map(attrgetter("value"), packed)]
            if len(tags) == 1 and SCALARS.issuperset(map(type, contents)):
                return Form(TAGS, [TYPED_EXT, *tags], [self.column(PLAIN, contents)])

        if OPAQUE in known:
            self._count(sum(least_size(item, {}) for item in packed))
        for item in dict(zip(map(id, packed), packed, strict=True)).values():  # an enum has few members
            check_value(item, "", depth)
        return values if all(map(is_, packed, values, strict=True)) else packed


def _writer_of(codec: Codec, kind: type) -> Codec | None:
    """Return the only member of a union that may convert values of a class, `PLAIN` for none, and None for several."""
    others = (choice for choice in codec.choices(None) if not isinstance(choice, PlainCodec))
    writers = [choice for choice in others if not isinstance(choice, ObjectCodec) or choice.kind is kind]
    return None if writers[1:] else next(iter(writers), PLAIN)


def _attributes(names: tuple[str, ...], values: list[Any]) -> Form:
    return Form(FIELDS, names, [[*map(attrgetter(name), values)] for name in names])


def _has_zone(value: Any) -> bool:
    """Return whether an object may need a mark for the zone of this value."""
    return isinstance(value, datetime) and value.tzinfo is not None and (value.tzinfo is not UTC or value.fold == 1)
