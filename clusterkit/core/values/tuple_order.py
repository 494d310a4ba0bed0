"""Loads named tuples whose fields have been reordered since they were saved. This module is pure.

A payload has a named tuple as a list, so the names of its fields are saved next to it: among the forms of an actor's
state, among the marks of the stored object that holds it, in a job's record, or in one record for a whole store. As
long as no name has moved to another position, the list is loaded as it is: a field may be renamed, or added at the end.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from clusterkit.core.values.codecs.base import ORDER_MARK, SCALARS, Codec
from clusterkit.core.values.codecs.containers import NamedTupleCodec
from clusterkit.core.values.codecs.objects import MessageCodec
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.hints import walk
from clusterkit.core.values.loaded_classes import class_at, home_of
from clusterkit.core.values.message_types import untyped_parts

ORDER = "_order:"
"""The forms of a state keep the result of `names_of` for a field under this prefix and the field's name."""
Changes = list[tuple[list[Any], list[Any]]]
"""Lists in a tree, each with its parts in the new order."""


class MovedFieldsError(Mismatch):
    """Fields of a named tuple have moved, and others were added or removed, so a saved list has no new order."""


def names_of(kinds: Iterable[Any]) -> dict[str, list[str]]:
    """Return the names of the fields of named tuples, by class."""
    return dict(sorted((home_of(kind), list(kind._fields)) for kind in kinds))


def bare_tuples(codec: Codec) -> list[Any]:
    """Return the named tuples of a codec that no stored object marks with their field names. A message has no marks."""
    known: dict[str, dict[str, Codec]] = {}  # a message may hold itself, and each call gives it new codecs
    parts = walk(
        codec,
        lambda one: known.setdefault(one.tag, one.field_codecs()).values() if type(one) is MessageCodec else one.parts,
    )
    return [
        one.kind for one in parts if type(one) is NamedTupleCodec and not home_of(one.kind).startswith("clusterkit.")
    ]


def moves(saved: Mapping[str, list[str]], kinds: Iterable[Any]) -> list[str]:
    """Describe the named tuples that have a field at another position than in ``saved``, a result of `names_of`."""
    return [
        f"{kind.__name__}({', '.join(names)}) is now {kind.__name__}({', '.join(kind._fields)})"
        for kind in kinds
        for home, names in saved.items()
        # A class may be in another module now. But a namesake that the program still has is another class.
        if home == home_of(kind)
        or (home_of(kind) not in saved and home.endswith(f".{kind.__qualname__}") and class_at(home) in (None, kind))
        if any(kind._fields.index(name) != place for place, name in enumerate(names) if name in kind._fields)
    ]


class TupleOrder:
    """The order in which the named tuples of one field were saved. ``saved`` is a result of `names_of`."""

    def __init__(self, saved: Mapping[str, list[str]]) -> None:
        self.has_changed = False
        """Whether a value was reordered."""
        self._saved = saved
        self._done: set[int] = set()  # the ids of the reordered lists

    def to_present(self, kind: Any, parts: list[Any]) -> list[Any]:
        """Return the saved ``parts`` of a named tuple in the present field order of its class ``kind``.

        Raises `MovedFieldsError`.
        """
        if not (saved := self._former_names(kind)) or len(parts) != len(saved):
            return parts
        self.has_changed = True
        return [parts[saved.index(name)] for name in kind._fields[: len(saved)]]

    def to_saved(self, kind: Any, parts: list[Any]) -> list[Any]:
        """Undo `to_present`."""
        saved = self._former_names(kind)
        return [*(parts[kind._fields.index(name)] for name in saved), *parts[len(saved) :]]

    def _former_names(self, kind: Any) -> list[str]:
        """Return the saved field names of a named tuple class if any of them has moved, and otherwise an empty list."""
        if not (self._saved and hasattr(kind, "_fields")):
            return []
        namesakes = (names for home, names in self._saved.items() if home.endswith(f".{kind.__qualname__}"))
        saved = self._saved.get(home_of(kind)) or next(namesakes, [])  # it may be in another module now
        if all(kind._fields.index(name) == place for place, name in enumerate(saved) if name in kind._fields):
            return []
        if set(saved) != set(kind._fields[: len(saved)]):
            was, now = ", ".join(saved), ", ".join(kind._fields)
            raise MovedFieldsError(f"{kind.__name__} was saved with the fields ({was}), and now has ({now})")
        return saved

    def reorder(self, tree: Any, codec: Codec) -> None:
        """Reorder the lists that a codec loads as named tuples, each only once. Raises before it changes any."""
        for parts, ordered in self._changes(tree, codec, {}) if self._saved else ():
            self._done.add(id(parts))
            parts[:] = ordered

    def _changes(self, tree: Any, codec: Codec, known: dict[tuple[int, Codec], Changes]) -> Changes:
        """Return the lists that `reorder` has to change.

        ``known`` caches the results. Without it, each level of a recursive union would double the work.
        """
        if type(tree) in SCALARS or any(str(mark)[:1] == ORDER_MARK for mark in getattr(tree, "unset", None) or ()):
            return []  # an object with marks has its own order
        if (id(tree), codec) not in known:
            options = [(choice, self._ordered(tree, choice)) for choice in codec.choices(tree)]
            options = [(choice, ordered) for choice, ordered in options if choice.children(ordered) is not None]
            if len(options) > 1:  # if no member of a union fits yet, it is the one whose tuples are to be reordered
                options = [(choice, ordered) for choice, ordered in options if choice.matches(ordered)][:1] or options
            changes: Changes = []
            for choice, ordered in options or [(codec, tree)]:
                changes = [] if ordered is tree else [(tree, ordered)]
                for _, part, inner in choice.children(ordered) or untyped_parts(tree):
                    changes += self._changes(part, inner, known)
                if changes:
                    break
            known[id(tree), codec] = changes
        return known[id(tree), codec]

    def _ordered(self, tree: Any, codec: Codec) -> Any:
        is_pending = isinstance(codec, NamedTupleCodec) and type(tree) is list and id(tree) not in self._done
        return self.to_present(codec.kind, tree) if is_pending else tree  # type: ignore[attr-defined]
