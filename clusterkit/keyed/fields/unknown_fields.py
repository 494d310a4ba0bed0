"""The saved fields that this version of a program does not know, kept until they are saved again. This module is pure.

The unknown fields of a nested object belong to that object, wherever a handler moves it. They are not stored in the
object itself, which may have slots, be frozen, or be compared with others.

Immutable objects are changed by replacing them. A new object therefore inherits the unknown fields of an object that
has left the state, if both have the same class and either

- the same *place*: the same path of attributes and dict keys, or
- a value in common that is the very object which was loaded, as after `dataclasses.replace` or ``model_copy``.

A position in a list or a set is not a place, because it says nothing about which element is there. None, a bool, an
enum, a small int or a single character does not count as a value in common.
"""

from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any, NamedTuple

from clusterkit.keyed.fields.saved_values import Shapes, as_node
from clusterkit.values.checksums import shape_of

Place = tuple[Any, ...] | None
_LARGEST_SHARED = 256  # Python has only one object for each int up to this


class KeptObject(NamedTuple):
    """An object with unknown fields. It is referenced here, so that its `id` is never reused."""

    owner: Any
    extras: Mapping[str, Any]
    marks: Mapping[str, Any]
    """The loaded values by which a copy of the object is recognized."""


class UnknownFields(dict[str, Any]):
    """The trees of an actor's own unknown fields by name, and the unknown fields of the objects in its state."""

    __slots__ = ("_objects", "_present", "forms", "is_exact", "shapes", "types", "unfit")

    def __init__(self, shapes: Shapes) -> None:
        super().__init__()
        self.shapes = shapes
        self.types: Mapping[str, int] = {}
        """The checksums with which the actor's own unknown fields were saved."""
        self.forms: Mapping[str, Any] = {}
        """The forms of the actor's own unknown fields (`clusterkit.keyed.fields.forms`)."""
        self.unfit: list[str] = []
        """The fields that were loaded although they do not fit their typed dicts or new types."""
        self.is_exact = True
        """Whether the actor got exactly the saved values: nothing was migrated, and no default was filled in."""
        self._objects: dict[int, KeptObject] = {}
        self._present: dict[int, tuple[Any, Place]] = {}  # the objects in the state when it was last packed

    @property
    def objects(self) -> int:
        """How many objects have unknown fields."""
        return len(self._objects)

    def keep(self, owner: Any, extras: Mapping[str, Any], loaded: Mapping[str, Any]) -> None:
        """Keep the unknown fields of an object. ``loaded`` are the values of its other saved fields."""
        marks = {name: value for name, value in loaded.items() if _is_distinctive(value)}
        self._objects[id(owner)] = KeptObject(owner, extras, marks)

    def extras_in(self, converted: Any) -> dict[int, Mapping[str, Any]]:
        """Return the unknown fields of objects by their `id`, for a state that is about to be packed."""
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
        for owner, number in copies + successors:
            if number in gone and type(gone[number].owner) is type(owner) and id(owner) not in self._objects:
                self._objects[id(owner)] = gone.pop(number)._replace(owner=owner)
                del self._objects[number]


def _is_distinctive(value: Any) -> bool:
    """Return whether two objects can share ``value``, by identity, only if one has copied it from the other."""
    if isinstance(value, str | bytes | tuple | frozenset):
        return len(value) > 1 and not isinstance(value, Enum)
    if type(value) is int:
        return abs(value) > _LARGEST_SHARED
    return not (value is None or isinstance(value, bool | Enum))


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
    elif isinstance(value, list | tuple):
        parts, place = enumerate(value), None
    for step, part in parts:
        yield from _objects_in(part, None if place is None else (*place, step))


def _key_text(key: Any) -> str:
    return repr(getattr(key, "value", key))
