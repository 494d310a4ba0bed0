"""The receiver's shortcut: checks a value column by column, and then builds it.

It covers only values that have exactly the annotated types, with exactly the fields of their classes. Such a value
passes the check of a ``type=``, and its validators may change none of its fields.

The whole value is checked before anything is built, so giving up on a changed class runs none of the program's code.
"""

from collections.abc import Callable
from datetime import datetime
from functools import partial
from itertools import chain, starmap
from operator import attrgetter, is_, itemgetter
from typing import Any

from clusterkit.core.values.codecs.base import PLAIN, SCALARS, Codec, Tagged
from clusterkit.core.values.codecs.containers import (
    DictCodec,
    ListCodec,
    NamedTupleCodec,
    SetCodec,
    TupleCodec,
    TypedDictCodec,
    UnionCodec,
    fits_exactly,
)
from clusterkit.core.values.codecs.loader import load_object
from clusterkit.core.values.codecs.objects import ObjectCodec
from clusterkit.core.values.codecs.singles import PlainCodec
from clusterkit.core.values.codecs.zones import EPOCH, ZONE_MARK, with_zones
from clusterkit.core.values.columns.forms import (
    DICTS,
    FIELDS,
    GROUPS,
    LISTS,
    PLACES,
    TAGS,
    Budget,
    Column,
    Form,
    IrregularError,
    dicts_of,
    require,
)
from clusterkit.core.values.message_types import MessageType, find_type
from clusterkit.core.values.opening import Extension, Keeper, Open, as_plain, open_node, open_value, openers_in, refuse
from clusterkit.core.values.payload_checks import FEW_CONTAINERS, MAX_DEPTH, STR_ONLY, is_many, plain_levels
from clusterkit.core.values.records import DataclassRecord, Record
from clusterkit.core.values.segments import MESSAGE_EXT, NARROW, TYPED_EXT
from clusterkit.core.values.signatures import ArgumentsCodec

type Build = Callable[[], list[Any]]

ANY_LIST = ListCodec(PLAIN)
ANY_DICT = DictCodec(dict, PLAIN, PLAIN)
SEQUENCE_CODECS = (ListCodec, TupleCodec, NamedTupleCodec, ArgumentsCodec)  # their subclasses have more rules
_NONE = PlainCodec(type(None))
_ANY_FIELDS = TypedDictCodec({})
_LEAVES = {datetime: EPOCH} | {kind: kind() for kind in SCALARS}  # each type with one of its values


def holds_many(value: Any, few_scalars: int) -> bool:
    """Return whether a received container or extension has one inside that `is_many`, or more than `FEW_CONTAINERS`."""
    found = [value]
    for one in found:
        parts = one.content() if type(one) is Extension else one.values() if type(one) is dict else one
        if len(found) > FEW_CONTAINERS or (len(parts) > NARROW and is_many(parts, few_scalars)):
            return True
        found += [part for part in parts if type(part) not in _LEAVES]
    return False


def fits(codec: Codec, values: list[Any]) -> bool:
    """Return True only if the values are plain data of exactly the annotated types."""
    try:
        Unpacking().plan(codec, values, refuse)
    except IrregularError:
        return False
    return True


class Unpacking:
    """Checks one value."""

    def __init__(self) -> None:
        self._budget = Budget()

    def plan(self, codec: Codec, column: Column, opener: Open, depth: int = 1) -> Build:
        """Check a column that is ``depth`` levels deep, and return the function that builds its values.

        That function returns the same list if none of them changes. ``opener`` is as for `open_value`.
        """
        if isinstance(column, Form):
            form = column
        elif (kinds := set(map(type, column))) <= _LEAVES.keys():
            return _leaves(codec, column, kinds)
        elif codec is PLAIN and plain_levels(column, depth, is_received=True) >= 0:
            return lambda: column
        else:
            form = _take_apart(codec, column, kinds)

        self._budget.enter(depth)
        if form.kind == TAGS:
            return self._tagged(codec, form, opener, depth)
        if form.kind == GROUPS:
            builds, finish = [self.plan(codec, group, opener, depth) for group in form.parts], None
        else:
            codecs, finish = _sequences(codec, form) if form.kind in (LISTS, PLACES) else _dicts(codec, form)
            builds = [self.plan(inner, part, opener, depth + 1) for inner, part in zip(codecs, form.parts, strict=True)]

        def build() -> list[Any]:
            parts = [build_part() for build_part in builds]
            is_same = isinstance(column, list) and all(map(is_, parts, form.parts, strict=True))
            values: Any = column if is_same else form.join(parts)
            return values if finish is None else [*map(finish, values)]

        return build

    def _tagged(self, codec: Codec, form: Form, opener: Open, depth: int) -> Build:
        (code, tag), (content, *marks) = form.layout, form.parts
        if code == MESSAGE_EXT:
            require(not marks)
            return self._messages(codec, find_type(tag), content, opener, depth)
        [unsets] = marks or [None]
        require(code == TYPED_EXT and type(tag) is str and {list}.issuperset(map(type, unsets or ())))

        if type(opener) is Keeper:
            [reader] = [one for one in codec.choices(None) if one.matches_shallowly(Tagged(tag, None))]
            if isinstance(reader, ObjectCodec):
                return self._objects(reader, content, unsets, opener, depth)
            if isinstance(reader, SetCodec):
                elements = self.plan(reader.elements, content, opener, depth + 1)
                return lambda: [*map(partial(reader.collect, tag), elements())]
            if isinstance(reader, DictCodec):
                sides = self.plan(reader.sides, content, opener, depth + 1)
                return lambda: [*starmap(reader.collect, sides())]

        # Decimals, arrays and the like, and all values for a reader without an annotation, are opened one by one.
        values = self.plan(PLAIN, content, opener, depth + 1)

        def build() -> list[Any]:
            nodes = map(partial(Tagged, tag), values(), *marks, strict=True)
            trees = [*map(partial(open_node, opener), nodes)]
            return trees if opener is as_plain else _one_by_one(codec, trees)

        return build

    def _objects(self, reader: ObjectCodec[Any], content: Column, unsets: Any, opener: Open, depth: int) -> Build:
        fields, codecs = self._fields(reader.names, content, depth), dict(reader.codecs)
        require(not reader.other_orders(marks := {*chain.from_iterable(unsets or ())}))
        if any(mark.startswith(ZONE_MARK) for mark in marks):
            fields |= _in_zones(fields, unsets)
        for name in () if reader.record.has_hooks else reader.record.none_by_default:  # a hook may replace such a None
            if not codecs.get(name, PLAIN).matches(None):
                codecs[name] = UnionCodec([codecs[name], _NONE])
        builds = {name: self.plan(codecs.get(name, PLAIN), part, opener, depth + 2) for name, part in fields.items()}
        return lambda: _build_all(reader.record, {name: build() for name, build in builds.items()}, unsets)

    def _messages(self, codec: Codec, kind: MessageType, content: Column, opener: Open, depth: int) -> Build:
        if type(kind) is not MessageType:  # references and clocks
            require(isinstance(content, list))
            nodes = [Extension.of([kind.name, fields], MESSAGE_EXT) for fields in content]
            return lambda: _one_by_one(codec, open_value(nodes, MAX_DEPTH - depth + 2, opener))

        choices = codec.choices(None)
        require(PLAIN in choices or any(issubclass(kind.cls, getattr(one, "kinds", ())) for one in choices))
        keep, refuse_tags = openers_in(opener)
        typed = kind.codecs
        builds = {
            name: self.plan(kind.all_codecs[name], part, keep if name in typed else refuse_tags, depth + 2)
            for name, part in self._fields(frozenset(kind.record.names), content, depth).items()
        }

        def checked(name: str) -> list[Any]:
            return builds[name]() if name in kind.plain else kind.check_all(name, builds[name]())

        return lambda: _build_all(kind.record, {name: checked(name) for name in builds}, None)

    def _fields(self, names: frozenset[str], content: Column, depth: int) -> dict[str, Column]:
        """Return the column of each field, if all objects have exactly the fields ``names``."""
        self._budget.enter(depth + 1)
        form = content if isinstance(content, Form) else Form.fields(content)
        require(form.kind == FIELDS and names and names == {*form.layout})
        return form.named()


def _leaves(codec: Codec, values: list[Any], kinds: set[type]) -> Build:
    """Check scalars by their types, and by their distinct values only for an enum or a `Literal`."""
    choices = codec.choices(None)
    by_type = [one for one in choices if not (one.unpacks or one.literals)]
    doubtful = {kind for kind in kinds if not any(one.matches(_LEAVES[kind]) for one in by_type)}
    for kind, value in {*zip(map(type, values), values, strict=True)} if doubtful else ():
        require(kind not in doubtful or any(fits_exactly(value, one) for one in choices))
    return (lambda: [*map(codec.unpack, values)]) if any(one.unpacks for one in choices) else lambda: values


def _one_by_one(codec: Codec, trees: list[Any]) -> list[Any]:
    require(any(not one.parts and all(map(one.matches, trees)) for one in codec.choices(None)))
    return [*map(codec.unpack, trees)]


def _reader_of(codec: Codec, family: Any, default: Codec) -> Any:
    """Return the only member of a union that reads lists, or dicts. ``default`` stands in for `PLAIN`."""
    readers = [one for one in codec.choices(None) if one is PLAIN or isinstance(one, family)]
    require(len(readers) == 1)
    return default if readers[0] is PLAIN else readers[0]


def _take_apart(codec: Codec, values: list[Any], kinds: set[type]) -> Form:
    if len(kinds) > 1:
        return Form.groups(values, [*map(type, values)])
    if list in kinds:
        return Form.lists(values) if _reader_of(codec, ListCodec, ANY_LIST).is_open else Form.places(values)
    if dict in kinds:
        is_typed = isinstance(_reader_of(codec, DictCodec | TypedDictCodec, ANY_DICT), TypedDictCodec)
        return Form.fields(values) if is_typed else Form.dicts(values)

    require(Extension in kinds)
    contents = [*map(Extension.content, values)]
    require({*map(type, contents)} == {list})
    heads = [*zip(map(attrgetter("code"), values), map(itemgetter(0), contents), map(len, contents), strict=True)]
    if len({*heads}) > 1:
        return Form.groups(values, heads)
    return Form(TAGS, heads[0][:2], Form.places(contents).parts[1:])


def _sequences(codec: Codec, form: Form) -> tuple[list[Codec], Any]:
    """Return the codecs of the parts, and the function that gives each sequence its class, if it needs one."""
    reader, width = _reader_of(codec, ListCodec, ANY_LIST), len(form.parts)
    require(type(reader) in SEQUENCE_CODECS)
    if not reader.is_open:
        require(form.kind == PLACES and (type(reader) is ArgumentsCodec or width == len(reader.parts)))
    codecs = [*map(reader.codec_at, range(width))]
    if type(reader) is NamedTupleCodec:
        return codecs, reader.kind._make
    return codecs, tuple if reader.unpacks else list if form.kind == PLACES else None


def _dicts(codec: Codec, form: Form) -> tuple[list[Codec], Any]:
    """Like `_sequences`, for dicts with str keys."""
    reader = _reader_of(codec, DictCodec | TypedDictCodec, _ANY_FIELDS if form.kind == FIELDS else ANY_DICT)
    if isinstance(reader, DictCodec):
        require(form.kind == DICTS and STR_ONLY.issuperset(map(type, form.parts[0])))
        return [*reader.parts], reader.kind if reader.unpacks else None
    require(form.kind == FIELDS and STR_ONLY.issuperset(map(type, form.layout)))
    require(reader.kind is None or reader.required_keys <= {*form.layout} <= reader.places.keys())
    return [*map(reader.codec_at, form.layout)], None


def _in_zones(fields: dict[str, Column], unsets: list[list[str]]) -> dict[str, Column]:
    """Return the columns that hold datetimes, with the zones that the marks of their objects give them."""
    dated = {name: part for name, part in fields.items() if isinstance(part, list) and datetime in map(type, part)}
    nodes = map(partial(Tagged, ""), dicts_of(dated), unsets, strict=True)
    return Form.fields([with_zones(node).value for node in nodes]).named()


def _build_all(record: Record, columns: dict[str, list[Any]], unsets: list[Any] | None) -> list[Any]:
    if isinstance(record, DataclassRecord) and not record.has_hooks:
        return record.build_all(columns)
    rows = dicts_of(columns)
    marks = [None] * len(rows) if unsets is None else unsets
    if not record.has_hooks:
        return [*map(record.build, rows, marks, strict=True)]
    # Each field has its annotated type, so the loader needs neither the trees nor the codecs.
    builds = (partial(record.build, unset=unset) for unset in marks)
    return [load_object(record, build, row, row, {}) for build, row in zip(builds, rows, strict=True)]
