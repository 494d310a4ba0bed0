"""Makes one copy of a partition equal to that of another member."""

from collections.abc import Awaitable, Callable, Collection
from typing import Any, NamedTuple

from clusterkit.errors import StoreError
from clusterkit.store.copy import Copy, Standing
from clusterkit.store.entries import CopyChange, Reign, StoreEntry, Tip
from clusterkit.store.records import change_of, records_in, unpack_entry, unpack_standing

_TRIES = 5  # the other copy may change faster than it can be read

Ask = Callable[..., Awaitable[Any]]
"""Asks the other member: ``await ask("since", part, tip)`` calls this method of its `Replicas`."""


def tip_fields(tip: Tip) -> list[Any]:
    """Return a tip as a plain list."""
    return [*tip.reign, tip.stamp]


async def fetch(copy: Copy, part: int, ask: Ask, now: Callable[[], float]) -> Collection[str]:
    """Make ``copy`` equal to the copy of another member, which may change in the meantime. Return the keys that differed.

    Only values that differ are sent. ``copy`` changes at the end, at once. Raises `StoreError` if one of the two copies
    changes too fast.
    """
    mine = copy.tip
    for _ in range(_TRIES):
        if (missing := await _changes_since(part, mine, ask, now)) is not None:
            if copy.tip == mine and missing.standing.reign.ballot >= copy.reign.ballot:
                for change in missing.changes:
                    copy.apply(change)
                copy.reign = missing.standing.reign
                return {change.key for change in missing.changes if change.key}
            break
        reign = unpack_standing(await ask("standing", part)).reign
        number, leader, branch, stamp = await ask("oldest", part)
        oldest = Tip(Reign(number, leader, branch), stamp)
        differing = await _compare(copy, part, ask, now)
        missing = await _changes_since(part, oldest, ask, now)
        if copy.tip != mine or reign.ballot < copy.reign.ballot:
            break
        if missing is not None and missing.standing.reign == reign:  # else the other copy was itself replaced
            differing.update({change.key: change.entry for change in missing.changes if change.key})
            copy.replace(differing, missing.standing, oldest, missing.changes)
            return differing
    raise StoreError(f"partition {part} changes faster than it can be copied")


class _Missing(NamedTuple):
    changes: list[CopyChange]
    standing: Standing
    """What the other copy says of itself after them."""


async def _changes_since(part: int, tip: Tip, ask: Ask, now: Callable[[], float]) -> _Missing | None:
    """Return the changes of the other copy after a tip; None if it has forgotten some."""
    changes: list[CopyChange] = []
    while answer := await ask("since", part, tip_fields(tip)):
        standing = unpack_standing(answer[0])
        if not standing.tip.stamp:
            raise StoreError(f"the copy of partition {part} was given away while it was read")
        for record in records_in(answer[1]):
            change = change_of(record, standing.reign, now())
            tip = Tip(change.reign, change.stamp)
            changes.append(change)
        if tip == standing.tip:
            return _Missing(changes, standing)
    return None


async def _compare(copy: Copy, part: int, ask: Ask, now: Callable[[], float]) -> dict[str, StoreEntry | None]:
    """Return the entries that differ, None for keys that the other member does not have."""
    differing: dict[str, StoreEntry | None] = dict.fromkeys(copy.entries)
    after = ""
    while flat := await ask("keys", part, after):
        wanted = []
        for key, *version in zip(*(flat[field::5] for field in range(5)), strict=True):
            entry = copy.entries.get(key)
            if entry is not None and [entry.stamp, *entry.reign.ballot, len(entry.siblings)] == version:
                differing.pop(key, None)
            else:
                wanted.append(key)
        while wanted:
            found = await ask("values", part, wanted)
            for key, fields in zip(wanted, found, strict=False):
                differing[key] = unpack_entry(fields, now()) if fields else None
            del wanted[: len(found)]
        after = flat[-5]
    return differing
