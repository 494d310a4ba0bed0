"""Makes one copy of a partition equal to that of another member."""

from collections.abc import Awaitable, Callable, Collection
from typing import Any, NamedTuple

from clusterkit.errors import StoreError
from clusterkit.store.protocol.entries import Change, LogPosition, StoreEntry, Term
from clusterkit.store.protocol.records import change_of, records_in, unpack_entry, unpack_status
from clusterkit.store.protocol.replica import Replica, ReplicaStatus

_TRIES = 5  # the other copy may change faster than it can be read

Ask = Callable[..., Awaitable[Any]]
"""Asks the other member: ``await ask("since", part, tip)`` calls this method of its `Replicas`."""


def pack_position(last: LogPosition) -> list[Any]:
    """Return a tip as a plain list."""
    return [*last.term, last.stamp]


async def fetch(replica: Replica, part: int, ask: Ask, now: Callable[[], float]) -> Collection[str]:
    """Make ``copy`` equal to the copy of another member, which may change in the meantime. Return the keys that differed.

    Only values that differ are sent. ``copy`` changes at the end, at once. Raises `StoreError` if one of the two copies
    changes too fast.
    """
    mine = replica.last
    for _ in range(_TRIES):
        if (missing := await _changes_since(part, mine, ask, now)) is not None:
            if replica.last == mine and missing.status.term.ballot >= replica.term.ballot:
                for change in missing.changes:
                    replica.apply(change)
                replica.term = missing.status.term
                return {change.key for change in missing.changes if change.key}
            break
        term = unpack_status(await ask("standing", part)).term
        number, leader, branch, stamp = await ask("oldest", part)
        oldest = LogPosition(Term(number, leader, branch), stamp)
        differing = await _compare(replica, part, ask, now)
        missing = await _changes_since(part, oldest, ask, now)
        if replica.last != mine or term.ballot < replica.term.ballot:
            break
        if missing is not None and missing.status.term == term:  # else the other copy was itself replaced
            differing.update({change.key: change.entry for change in missing.changes if change.key})
            replica.replace(differing, missing.status, oldest, missing.changes)
            return differing
    raise StoreError(f"partition {part} changes faster than it can be copied")


class _Missing(NamedTuple):
    changes: list[Change]
    status: ReplicaStatus
    """What the other copy says of itself after them."""


async def _changes_since(part: int, last: LogPosition, ask: Ask, now: Callable[[], float]) -> _Missing | None:
    """Return the changes of the other copy after a tip; None if it has forgotten some."""
    changes: list[Change] = []
    while answer := await ask("since", part, pack_position(last)):
        status = unpack_status(answer[0])
        if not status.last.stamp:
            raise StoreError(f"the copy of partition {part} was given away while it was read")
        for record in records_in(answer[1]):
            change = change_of(record, status.term, now())
            last = LogPosition(change.term, change.stamp)
            changes.append(change)
        if last == status.last:
            return _Missing(changes, status)
    return None


async def _compare(replica: Replica, part: int, ask: Ask, now: Callable[[], float]) -> dict[str, StoreEntry | None]:
    """Return the entries that differ, None for keys that the other member does not have."""
    differing: dict[str, StoreEntry | None] = dict.fromkeys(replica.entries)
    after = ""
    while flat := await ask("keys", part, after):
        wanted = []
        for key, *version in zip(*(flat[field::5] for field in range(5)), strict=True):
            entry = replica.entries.get(key)
            if entry is not None and [entry.stamp, *entry.term.ballot, len(entry.siblings)] == version:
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
