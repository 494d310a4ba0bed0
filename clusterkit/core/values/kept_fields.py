"""The stored fields that this version of a class lacks, kept until their object is written again. This module is pure.

The unknown fields of an object belong to that object, wherever the program moves it. They are not stored in the
object itself, which may have slots, be frozen, or be compared with others.

Immutable objects are changed by replacing them. A new object therefore inherits the unknown fields of an object that
has left the value, if both have the same class and either

- the same *place*: the same path of attributes and dict keys, or
- a value in common that is the very object which was loaded, as after `dataclasses.replace` or ``model_copy``.

A position in a list or a set is not a place, because it says nothing about which element is there. None, a bool, an
enum, a small int or a single character does not count as a value in common.
"""

from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any, NamedTuple

from clusterkit.core.values.checksums import shape_of
from clusterkit.core.values.field_checks import Mismatch, shown
from clusterkit.core.values.stored import as_node

Place = tuple[Any, ...] | None
_LARGEST_SHARED = 256  # Python has only one object for each int up to this


class KeptObject(NamedTuple):
    """An object with unknown fields. It is referenced here, so that its `id` is never reused."""

    owner: Any
    extras: Any
    marks: Mapping[str, Any]
    """The loaded values by which a copy of the object is recognized."""


class KeptFields:
    """The unknown fields of the objects in one stored value."""

    def __init__(self) -> None:
        self._objects: dict[int, KeptObject] = {}
        self._present: dict[int, tuple[Any, Place]] = {}  # the objects in the value when it was last packed

    @property
    def objects(self) -> int:
        """How many objects have unknown fields."""
        return len(self._objects)

    def keep(self, owner: Any, extras: Any, loaded: Mapping[str, Any]) -> None:
        """Keep the unknown fields of an object. ``loaded`` are the values of its other saved fields."""
        marks = {name: value for name, value in loaded.items() if _is_distinctive(value)}
        self._objects[id(owner)] = KeptObject(owner, extras, marks)

    def extras_of(self, owner: Any) -> Any:
        """Return the unknown fields of an object, or None."""
        return kept.extras if (kept := self._objects.get(id(owner))) else None

    def extras_in(self, converted: Any) -> dict[int, Any]:
        """Return the unknown fields of objects by their `id`, for a dict of values that is about to be packed."""
        if not self._objects:
            return {}
        present = {id(owner): (owner, place) for owner, place in _objects_in(converted, ())}
        if gone := {number: kept for number, kept in self._objects.items() if number not in present}:
            known = self._present.keys() | self._objects.keys()
            self._pass_on(gone, [found for number, found in present.items() if number not in known])
        self._present = present
        return {number: kept.extras for number, kept in self._objects.items()}

    def _pass_on(self, gone: dict[int, KeptObject], arrivals: list[tuple[Any, Place]]) -> None:
        by_mark = {id(value): number for number, kept in gone.items() for value in kept.marks.values()}
        by_place = {place: number for number, (_, place) in self._present.items() if number in gone and place}
        copies = [
            (owner, by_mark.get(id(getattr(owner, name, None))))
            for owner, _ in arrivals
            for name in shape_of(type(owner))
        ]
        successors = [(owner, by_place.get(place)) for owner, place in arrivals if place]
        self._inherit(gone, copies + successors)

    def _inherit(self, gone: dict[int, KeptObject], heirs: list[tuple[Any, Any]]) -> None:
        for owner, number in heirs:
            if number in gone and type(gone[number].owner) is type(owner) and id(owner) not in self._objects:
                self._objects[id(owner)] = gone.pop(number)._replace(owner=owner)
                del self._objects[number]


class StoredFields(KeptFields):
    """The unknown fields in a value of a typed store. Its writer may hold another copy of the value than was read here.

    So an object is first recognized by its fields. If one has left while an unrecognized object of its class has come,
    nothing says whether it was changed or replaced, and the write is refused.
    """

    refusal: Mismatch | None = None
    """Why the value cannot be written back without a loss."""

    def _pass_on(self, gone: dict[int, KeptObject], arrivals: list[tuple[Any, Place]]) -> None:
        """Raises `Mismatch` instead of losing a field that has data."""
        left = [(number, place) for number, (_, place) in self._present.items() if number in gone]
        for counts_place in (True, False) if arrivals else ():
            equal: dict[Any, list[int]] = {}
            for number, place in reversed([pair for pair in left if pair[0] in gone]):
                equal.setdefault((_fields_text(gone[number].owner), counts_place and place), []).append(number)
            keys = [(one, (_fields_text(one), counts_place and at)) for one, at in arrivals if not self.extras_of(one)]
            self._inherit(gone, [(owner, equal[key].pop()) for owner, key in keys if equal.get(key)])
        super()._pass_on(gone, arrivals)

        strangers = {type(owner) for owner, _ in arrivals if id(owner) not in self._objects}
        for kept in (gone[number] for number, _ in left if number in gone):
            if type(kept.owner) in strangers and (names := kept.extras.with_data):
                raise Mismatch(
                    f"{type(kept.owner).__qualname__} has no field {shown(names[0])} on this node, and an object with"
                    " it was replaced: change the object that you have read. To drop the field, put without a version,"
                    ' or declare extra="ignore" on a model'
                )


def _fields_text(owner: Any) -> str:
    return repr([type(owner), *(getattr(owner, name, None) for name in shape_of(type(owner)))])


def _is_distinctive(value: Any) -> bool:
    """Return whether two objects can share ``value``, by identity, only if one has copied it from the other."""
    if isinstance(value, (str, bytes, tuple, frozenset)):
        return len(value) > 1 and not isinstance(value, Enum)
    if type(value) is int:
        return abs(value) > _LARGEST_SHARED
    return not (value is None or isinstance(value, (bool, Enum)))


def _objects_in(value: Any, place: Place) -> Iterator[tuple[Any, Place]]:
    """Yield the user's objects in a converted value, each with its place."""
    parts: Any = ()
    if (node := as_node(value)) is not None:
        if node.source is not None:
            yield node.source, place
        if node.tag == "map":
            yield from _objects_in(node.value[0], None)
            parts = zip(map(_key_text, node.value[0]), node.value[1], strict=True)
        else:
            yield from _objects_in(node.value, place)
    elif isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, (list, tuple)):
        parts, place = enumerate(value), None
    for step, part in parts:
        yield from _objects_in(part, None if place is None else (*place, step))


def _key_text(key: Any) -> str:
    return repr(getattr(key, "value", key))
