"""Merges the values of two branches of a partition when they meet. This module is pure.

If one branch wrote its value of a key with knowledge of the other's value, it replaces that value. If neither knew of
the other, the later value is served and the earlier one becomes its *sibling* until the next write. A reader with a
merge rule gets a single value instead. The built-in rules also use the value from which both sides started, so nothing
is counted twice, and an element that one side removed stays removed.
"""

from collections.abc import Callable, Mapping
from functools import reduce
from itertools import count
from typing import Any, Literal, TypeAlias

from clusterkit.errors import ConfigError, UsageError
from clusterkit.services.store.protocol.entries import RECORD, StoreEntry, Term
from clusterkit.services.store.protocol.fencing import MARK, TICKETS, token_of
from clusterkit.services.store.protocol.history import History
from clusterkit.services.store.protocol.placement import PARTITIONS, copies_of, slot_of

_KEY_KEPT = 200  # characters of a key that are repeated in the key of a value that is set aside

Merge: TypeAlias = Callable[[Any, Any], Any] | Literal["set", "counter", "map"]
"""A function of two values, the earlier one first, or the name of a rule."""


def meet(
    ours: Mapping[str, StoreEntry],
    our_history: History,
    theirs: Mapping[str, StoreEntry],
    their_history: History,
) -> dict[str, StoreEntry | None]:
    """Return the changes, by key, that merge the entries of another branch (``theirs``) into ``ours``.

    A key that must be deleted maps to None.
    """
    changes: dict[str, StoreEntry | None] = {}
    for key in {**ours, **theirs}:
        our, their = ours.get(key), theirs.get(key)
        if key.startswith((MARK, TICKETS)):
            merged = max(our, their, key=token_of)
        else:
            merged = _join(our, their, our_history, their_history)
        if merged != our:
            changes[key] = merged
    return changes


def _join(
    our: StoreEntry | None, their: StoreEntry | None, our_history: History, their_history: History
) -> StoreEntry | None:
    ours, theirs = _values(our), _values(their)
    both = ours.keys() & theirs.keys()
    kept = [entry for write, entry in ours.items() if write in both or not _covers(their_history, entry)]
    kept += [entry for write, entry in theirs.items() if write not in both and not _covers(our_history, entry)]
    if not kept:  # each side has replaced the other's value, so one of them dates from before the branches parted
        return None if our is None or their is None else max(our, their, key=lambda entry: entry.stamp)
    first, *rest = sorted(kept, key=lambda entry: (entry.stamp, entry.term), reverse=True)
    return first._replace(siblings=tuple(rest))


def _values(entry: StoreEntry | None) -> dict[tuple[Term, int], StoreEntry]:
    """Return the values of a key, by the term and stamp of the write that made each."""
    values = () if entry is None else (entry._replace(siblings=()), *entry.siblings)
    return {(value.term, value.stamp): value for value in values}


def _covers(history: History, entry: StoreEntry) -> bool:
    """Return whether the branch with ``history`` has seen ``entry``, and has therefore either kept or replaced it."""
    return history.covers(entry.term, entry.stamp)


def fitting(part: int, key: str, entry: StoreEntry, limit: int) -> dict[str, StoreEntry]:
    """Return the entries that hold all values of a key, so that none of them exceeds ``limit`` bytes with its siblings.

    Siblings that do not fit, the earliest first, get keys of their own in the store ``conflicts-<copies>``.
    """
    siblings, aside = list(entry.siblings), {}
    while siblings and sum(RECORD + len(value.packed) for value in (entry, *siblings)) > limit:
        sibling = siblings.pop()
        aside[_key_aside(part, key, f"{sibling.stamp:x}.{len(siblings)}")] = sibling
    return aside | {key: entry._replace(siblings=tuple(siblings))}


def _key_aside(part: int, key: str, version: str) -> str:
    """Return a new key that belongs to the same partition, so that the value is committed with the merge."""
    store, _, name = key.partition("\0")
    keys = (f"conflicts-{copies_of(part)}\0{store}/{name[:_KEY_KEPT]}/{version}.{number}" for number in count())
    return next(new for new in keys if slot_of(new) == part % PARTITIONS)


def check_merge(merge: object) -> Merge | None:
    """Return ``merge`` if it is None, a function or the name of a merge rule. Otherwise raise `ConfigError`."""
    if merge is None or callable(merge) or (isinstance(merge, str) and merge in _RULES):
        return merge  # type: ignore[return-value]
    raise ConfigError(f"merge is {merge!r:.80}: it must be a function of two values, 'set', 'counter', 'map' or None")


def merged(merge: Merge, values: list[Any], base: Any) -> Any:
    """Merge the values of a key, the earliest first. ``base`` is what all sides began with, None for a missing key.

    >>> merged("counter", [12, 15], base=10), merged("set", [["a", "b"], ["b", "c"]], base=["a", "b"])
    (17, ['b', 'c'])
    >>> merged("map", [{"pears": 2}, {"plums": 1}], base=None)
    {'pears': 2, 'plums': 1}
    """
    if callable(merge):
        return reduce(merge, values)
    rule = _RULES[merge]
    try:
        return reduce(lambda one, other: rule(base, one, other), values)
    except TypeError as error:
        raise UsageError(f"merge={merge!r} does not fit these values: {values!r:.200}") from error


def _merge_counter(base: Any, one: Any, other: Any) -> Any:
    return one + other - (base or 0)


def _merge_set(base: Any, one: Any, other: Any) -> Any:
    """Keep the elements that both sides have, and the elements that either side has added."""
    before = base or ()
    kept = [element for element in one if element in other or element not in before]
    kept += [element for element in other if element not in one and element not in before]
    return type(one)(kept)


def _merge_map(base: Any, one: Any, other: Any) -> Any:
    """Merge field by field. If only one side changed a field, that side wins. Otherwise the later side wins."""
    before = base or {}
    result = {}
    for field in {**one, **other}:
        values = [side[field] for side in (one, other) if field in side]
        if len(values) == 2:
            result[field] = values[0] if field in before and values[1] == before[field] else values[1]
        elif field not in before or values[0] != before[field]:
            result[field] = values[0]
    return result


_RULES: dict[str, Callable[[Any, Any, Any], Any]] = {"set": _merge_set, "counter": _merge_counter, "map": _merge_map}
