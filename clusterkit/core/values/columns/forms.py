"""A column is a list of values, or a `Form` that holds those values taken apart.

A payload in columns is the byte `MARK`, and then the msgpack of a column with one value. A form is sent as a map with
one entry, ``{kind: [layout, *parts]}`` (docs/contributing/wire.md, "Columns").
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import chain, islice, repeat
from typing import Any, NamedTuple, Self, TypeGuard

import msgpack

from clusterkit.core.values.packer import pack
from clusterkit.core.values.payload_checks import MAX_DEPTH, MAX_WALKED, MAX_WIDTH
from clusterkit.core.values.segments import NARROW
from clusterkit.core.values.wide import Wide

MARK = b"\xc1"  # msgpack never uses this byte
_SMALLEST_GROUP = 32  # values on average; the plain path is faster for many smaller groups
_HEAD = 6  # the most bytes that msgpack writes before the content of a container or an extension

LISTS = "lists"  # layout: the length of each list; part: all their elements
DICTS = "dicts"  # layout: the length of each dict; parts: all their keys, and all their values
PLACES = "places"  # lists of one length; a part for each index
FIELDS = "fields"  # dicts with the same keys; layout: those keys; a part for each key
TAGS = "tags"  # extensions; layout: their type and their tag; parts: their values, and perhaps their marks
GROUPS = "groups"  # values of several forms; layout: the group of each value; a part for each group


class IrregularError(Exception):
    """The shortcut does not cover this value, so the plain path must take it."""


def require(condition: object) -> None:
    """Give up the shortcut unless the condition holds."""
    if not condition:
        raise IrregularError


class Budget:
    """Ends the shortcut for a value that is too deep, has many short columns, or repeats its parts very often."""

    def __init__(self) -> None:
        self._left = MAX_WALKED

    def enter(self, depth: int) -> None:
        """Pay for a column of containers, so that a value has at most a thousand."""
        require(depth <= MAX_DEPTH)
        self.spend(MAX_WALKED // 1_000)

    def spend(self, elements: int) -> None:
        """Pay for the elements of a column."""
        self._left -= elements
        require(self._left >= 0)


class Form(NamedTuple):
    """Values of one ``kind``, taken apart. Each of the ``parts`` is a column.

    >>> Form.lists([[1, 2], [], [3]])
    Form(kind='lists', layout=[2, 0, 1], parts=[[1, 2, 3]])
    """

    kind: str
    layout: Any
    parts: list[Any]

    @classmethod
    def lists(cls, values: list[Any]) -> Self:
        """Take sequences or sets apart."""
        return cls(LISTS, [*map(len, values)], [[*chain.from_iterable(values)]])

    @classmethod
    def dicts(cls, values: list[Any]) -> Self:
        """Take dicts apart, whatever their keys are."""
        keys, items = chain.from_iterable(values), chain.from_iterable(map(dict.values, values))
        return cls(DICTS, [*map(len, values)], [[*keys], [*items]])

    @classmethod
    def places(cls, values: list[Any]) -> Self:
        """Take sequences apart by index. Those of different lengths are only put into groups."""
        lengths = [*map(len, values)]
        return cls.groups(values, lengths) if _differ(lengths) else cls(PLACES, None, _transposed(values))

    @classmethod
    def fields(cls, values: list[Any]) -> Self:
        """Take dicts apart by key. Those with different keys, or another order of keys, are only put into groups."""
        keys = [*map(tuple, values)]
        return (
            cls.groups(values, keys) if _differ(keys) else cls(FIELDS, keys[0], _transposed(map(dict.values, values)))
        )

    @classmethod
    def groups(cls, values: list[Any], keys: Sequence[Hashable]) -> Self:
        """Put the values into one group for each distinct key."""
        numbers = {key: number for number, key in enumerate(dict.fromkeys(keys))}
        require(len(numbers) <= max(NARROW, len(values) // _SMALLEST_GROUP))
        layout = [*map(numbers.__getitem__, keys)]
        groups: list[list[Any]] = [[] for _ in numbers]
        deque(map(list.append, map(groups.__getitem__, layout), values, strict=True), maxlen=0)
        return cls(GROUPS, layout, groups)

    def named(self) -> dict[str, Any]:
        """Return the column for each key of `FIELDS`."""
        return dict(zip(self.layout, self.parts, strict=True))

    def join(self, parts: list[list[Any]]) -> list[Any]:
        """Put the values together from converted parts. Raises `ValueError` or another error if they do not fit."""
        kind, layout, _ = self
        if kind == PLACES:
            return [*zip(*parts, strict=True)]
        if kind == FIELDS:
            return dicts_of(dict(zip(layout, parts, strict=True)))
        if kind == TAGS:
            code, tag = layout
            bodies = map(pack, zip([tag] * len(parts[0]), *parts, strict=True))
            return [*map(msgpack.ExtType._make, zip(repeat(code), bodies, strict=False))]
        if kind == GROUPS:
            groups = [*map(iter, parts)]
            values = [*map(next, map(groups.__getitem__, layout))]
            require(len(values) == len(layout) == sum(map(len, parts)))
            return values

        # Each container takes as many of the elements as its length says.
        require(sum(layout) == len(parts[0]))
        make, elements = (list, iter(*parts)) if kind == LISTS else (dict, zip(*parts, strict=True))
        return [*map(make, map(islice, repeat(elements), layout, strict=False))]


type Column = list[Any] | Form


def dicts_of(columns: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a dict for each row of named lists."""
    return [*map(dict, map(zip, repeat([*columns]), zip(*columns.values(), strict=True), strict=False))]


def _differ(keys: list[Any]) -> bool:
    return keys.count(keys[0]) < len(keys)


def _transposed(rows: Iterable[Iterable[Any]]) -> list[list[Any]]:
    return [*map(list, zip(*rows, strict=True))]


def rows_of(column: Column) -> list[Any]:
    """Return the values of a column as msgpack packs them on the plain path."""
    return column.join([*map(rows_of, column.parts)]) if isinstance(column, Form) else column


def pack_columns(column: Column, *, is_wide: bool) -> tuple[bytes, int]:
    """Return the payload in columns for a column with one value, and an upper bound of its size as rows.

    Return no bytes if the value has too few extensions to gain, or if a column is longer than a list of this payload
    may be.
    """
    forms = [*_forms_in(column)]
    may_be_sent = is_wide or all(_length(part) <= MAX_WIDTH for form in forms for part in form.parts)
    if not may_be_sent or sum(_length(form) for form in forms if form.kind == TAGS) <= NARROW:
        return b"", 0
    payload = MARK + pack(_as_maps(column))
    repeated = sum(_length(form) * len(pack(form.layout)) for form in forms if form.kind in (FIELDS, TAGS))
    return payload, len(payload) + repeated + _HEAD * sum(map(_length, forms))


def _forms_in(column: Column) -> Iterator[Form]:
    if isinstance(column, Form):
        yield column
        yield from chain.from_iterable(map(_forms_in, column.parts))


def _length(column: Column) -> int:
    if not isinstance(column, Form):
        return len(column)
    return len(column.layout) if column.kind in (LISTS, DICTS, GROUPS) else _length(column.parts[0])


def unpack_columns(payload: bytes, unpack: Callable[[Any], Any]) -> Column:
    """Reverse `pack_columns`, with a function that unpacks msgpack."""
    return _from_maps(unpack(memoryview(payload)[len(MARK) :]))


def _as_maps(column: Column) -> Any:
    return {column.kind: [column.layout, *map(_as_maps, column.parts)]} if isinstance(column, Form) else column


def _from_maps(sent: Any) -> Column:
    if type(sent) is list:
        return sent
    [(kind, [layout, *parts])] = sent.items()
    return Form(kind, layout, [*map(_from_maps, parts)])


def is_in_columns(payload: object) -> TypeGuard[bytes]:
    """Return whether this is a payload in columns."""
    return isinstance(payload, bytes) and payload.startswith(MARK)


def as_rows(payload: bytes) -> bytes:
    """Return the payload that the plain path would have made. Any payload that is not in columns is returned as it is.

    >>> as_rows(MARK + msgpack.packb({"lists": [[2], [1, 2]]})) == msgpack.packb([1, 2])
    True
    """
    if not is_in_columns(payload):
        return payload
    try:
        [value] = rows_of(unpack_columns(payload, msgpack.unpackb))
        return Wide(pack(value)) if type(payload) is Wide else pack(value)
    except Exception:  # noqa: BLE001 - it is damaged, so its reader refuses it
        return payload
