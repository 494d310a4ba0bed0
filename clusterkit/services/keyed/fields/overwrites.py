"""Finds the saved values that an actor's ``init`` has overwritten. This module is pure.

``init`` runs after each load, so ``self.items = []`` in it would erase the state whenever the actor has been idle.
Adding to a value loses nothing: filling in a None or an empty text, a new key or element, or counting one more start.
"""

from collections import Counter
from typing import Any

from clusterkit.core.values.field_checks import Mismatch
from clusterkit.services.keyed.fields.saved_values import FieldPacker, parse, plain


def overwritten(before: bytes, after: bytes) -> list[str]:
    """Return the names of the packed fields that have lost a part of their value."""
    if before == after:
        return []
    later = parse(after)
    return [name for name, tree in parse(before).items() if not _is_kept(_plain(tree), _plain(later.get(name)))]


def _plain(tree: Any) -> Any:
    try:
        return plain(tree)
    except Mismatch:  # keys such as 1 and "1" have no plain form, so any change counts
        return bytes(FieldPacker().pack(tree))


def _is_kept(old: Any, new: Any) -> bool:
    if type(old) is type(new) is dict:
        return all(key in new and _is_kept(part, new[key]) for key, part in old.items())
    if type(old) is type(new) is list:  # it may be a set, whose order means nothing
        is_extended = len(old) <= len(new) and all(map(_is_kept, old, new, strict=False))
        return is_extended or Counter(map(repr, old)) <= Counter(map(repr, new))
    is_unset = old is None or (type(old) is str and not old)
    return is_unset or repr(old) == repr(new) or (type(old) is int and new == old + 1)
