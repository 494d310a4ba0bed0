"""Merges the values of two branches of a partition when they meet. This module is pure.

If one branch wrote its value of a key with knowledge of the other's value, it replaces that value. If neither knew of
the other, the later value is served and the earlier one becomes its *sibling* until the next write. A reader with a
merge rule gets a single value instead. The built-in rules also use the value from which both sides started, so nothing
is counted twice, and an element that one side removed stays removed.
"""

from collections.abc import Callable, Mapping
from functools import reduce
from typing import Any, Literal, TypeAlias

from clusterkit.errors import ConfigError, UsageError
from clusterkit.store.protocol.entries import StoreEntry, Term
from clusterkit.store.protocol.fencing import MARK, token_of
from clusterkit.store.protocol.history import History

_MAX_TOGETHER = 32 << 10  # bytes of a value and its siblings: half of the smallest `Config.message_limit`

Merge: TypeAlias = Callable[[Any, Any], Any] | Literal["set", "counter", "map"]
"""A function of two values, the earlier one first, or the name of a rule."""


def meet(
    ours: Mapping[str, StoreEntry],
    our_history: History,
    theirs: Mapping[str, StoreEntry],
    their_history: History,
) -> dict[str, StoreEntry | None]:
    """Return the changes that merge a replica of another branch into ours; None for a delete."""
    changes: dict[str, StoreEntry | None] = {}
    for key in {**ours, **theirs}:
        our, their = ours.get(key), theirs.get(key)
        merged = (
            max(our, their, key=token_of) if key.startswith(MARK) else _join(our, their, our_history, their_history)
        )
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
    """Return the values of a key, each by the write that made it."""
    values = () if entry is None else (entry._replace(siblings=()), *entry.siblings)
    return {(value.term, value.stamp): value for value in values}


def _covers(history: History, entry: StoreEntry) -> bool:
    """Return whether a branch has seen this value, so that it kept or replaced it."""
    return history.covers(entry.term, entry.stamp)


def fitting(entry: StoreEntry) -> StoreEntry:
    """Drop siblings, earliest first, until the entry fits into one message."""
    siblings, size = list(entry.siblings), len(entry.packed) + sum(len(sibling.packed) for sibling in entry.siblings)
    while siblings and size > _MAX_TOGETHER:
        size -= len(siblings.pop().packed)
    return entry._replace(siblings=tuple(siblings))


def check_merge(merge: object) -> Merge | None:
    """Return a rule for merging; raises `ConfigError` for anything else."""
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
