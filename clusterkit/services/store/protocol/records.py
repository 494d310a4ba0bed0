"""Changes, entries and statuses as plain values, for messages between members and for the disk. Pure.

A change is a flat record of 9 fields: partition, number of the term, stamp of the change before, key, stamp, packed value or
None, seconds until it expires or None, request, and None or a dictionary of rare fields. Records carry durations,
never times: each member measures them on its own clock.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import msgpack

from clusterkit.clocks.vector import VectorClock
from clusterkit.core.wire.messages import pack
from clusterkit.services.store.protocol.entries import NO_CLOCK, Change, LogPosition, StoreEntry, Term, written
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus

FIELDS = 9
Record = list[Any]


def record_of(part: int, before: int, change: Change, term: Term, now: float) -> Record:
    """Return a change as a record, for a replica that follows ``term``."""
    key, entry, its, stamp, request, expired, _, _ = change
    if entry is not None and its is term and not expired and entry[1:] == (term, stamp, None, (), None):
        return [part, term.number, before, key, stamp, entry.packed, None, request, None]  # nearly always
    rare: dict[str, Any] = {}
    if change.term != term:
        rare["reign"] = list(change.term)
    if change.expired:
        rare["expired"] = True
    if not change.key:
        rare["sets"], rare["clock"] = [list(voters) for voters in change.sets], _counts(change.clock)
    packed = left = None
    if entry is not None:
        packed, left = entry.packed, _left(entry, now)
        if entry.siblings or entry.base or (entry.stamp, entry.term) != (change.stamp, change.term):
            rare["entry"] = [None, *pack_entry(entry, now)[1:]]  # the value is in the record once
    return [part, term.number, before, change.key, change.stamp, packed, left, change.request, rare or None]


def change_of(record: Sequence[Any], term: Term, now: float) -> Change:
    """Return the change of a record, for a replica that follows ``term``."""
    _, _, _, key, stamp, packed, left, request, rare = record
    if rare is None:
        if packed is None:
            return Change(key, None, term, stamp, request)
        return written(key, packed, term, stamp, None if left is None else now + left, None, request)
    its = Term(*rare["reign"]) if "reign" in rare else term
    entry = None
    if "entry" in rare:
        entry = unpack_entry([packed, *rare["entry"][1:]], now)
    elif packed is not None:
        entry = StoreEntry(packed, its, stamp, None if left is None else now + left)
    sets = tuple(tuple(voters) for voters in rare.get("sets", ()))
    return Change(
        key, entry, its, stamp, request, rare.get("expired", False), sets, VectorClock(rare.get("clock") or {})
    )


def pack_rows(*rows: Any) -> bytes:
    """Pack plain values into one ``bytes``.

    As separate arguments of a call, thousands of fields would cost more to check than to pack.

    >>> unpack_rows(pack_rows([1, b"x"], ("y",)))
    [[1, b'x'], ['y']]
    """
    return pack(rows)


def join_rows(rows: Sequence[bytes]) -> bytes:
    """Return what `pack_rows` does, for rows that are packed already.

    >>> join_rows([pack([1, b"x"]), pack(["y"])]) == pack_rows([1, b"x"], ["y"])
    True
    """
    count = len(rows)
    if count < 16:
        head = bytes((0x90 | count,))
    else:
        head = b"\xdc" + count.to_bytes(2) if count < 1 << 16 else b"\xdd" + count.to_bytes(4)
    return b"".join((head, *rows))


def unpack_rows(packed: bytes) -> list[Any]:
    """Read the output of `pack_rows`."""
    rows: list[Any] = msgpack.unpackb(packed)
    return rows


def records_in(fields: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Cut a flat sequence into records."""
    rest = iter(fields)
    while record := tuple(islice(rest, FIELDS)):
        yield record


def pack_entry(entry: StoreEntry, now: float) -> list[Any]:
    """Return an entry as a plain list."""
    siblings = [pack_entry(sibling, now) for sibling in entry.siblings]
    base = pack_entry(entry.base, now) if entry.base else None
    return [entry.packed, *entry.term, entry.stamp, _left(entry, now), siblings, base]


def unpack_entry(fields: Sequence[Any], now: float) -> StoreEntry:
    """Read the output of `pack_entry`.

    >>> entry = StoreEntry(b"x", Term(1, "a/1", "b"), 7, 12.0)
    >>> unpack_entry(pack_entry(entry, now=10.0), now=100.0).expires
    102.0
    """
    packed, number, leader, branch, stamp, left, siblings, base = fields
    return StoreEntry(
        packed,
        Term(number, leader, branch),
        stamp,
        None if left is None else now + left,
        tuple(unpack_entry(sibling, now) for sibling in siblings),
        unpack_entry(base, now) if base else None,
    )


def pack_position(position: LogPosition) -> list[Any]:
    """Return a position as a plain list."""
    return [*position.term, position.stamp]


def unpack_position(fields: Sequence[Any]) -> LogPosition:
    """Read the output of `pack_position`.

    >>> unpack_position(pack_position(LogPosition(Term(1, "a/1", "b"), 7))).stamp
    7
    """
    return LogPosition(Term(*fields[:3]), fields[3])


def records_after(part: int, before: int, changes: Iterable[Change], term: Term, now: float) -> list[Any]:
    """Return consecutive changes as flat records. ``before`` is the stamp before the first."""
    fields: list[Any] = []
    for change in changes:
        fields += record_of(part, before, change, term, now)
        before = change.stamp
    return fields


def pack_status(status: ReplicaStatus) -> list[Any]:
    """Return the status of a replica as a plain list."""
    sets = [list(voters) for voters in status.sets]
    return [*status.term, *status.last.term, status.last.stamp, sets, _counts(status.clock)]


def unpack_status(fields: Sequence[Any]) -> ReplicaStatus:
    """Read the output of `pack_status`.

    A stored status may have an empty replica set, from an election that was won while all members were leaving. Such a
    set can never have a quorum, so the term's leader is taken as the only voter.

    >>> status = ReplicaStatus(Term(2, "a/1", "b"), LogPosition(Term(1, "c/1", "b"), 7), (("a/1", "c/1"),), VectorClock({"d": 3}))
    >>> unpack_status(pack_status(status)) == status
    True
    """
    *terms, stamp, sets, clock = fields
    term, last = Term(*terms[:3]), LogPosition(Term(*terms[3:]), stamp)
    return ReplicaStatus(term, last, tuple(tuple(voters) or (term.leader,) for voters in sets), VectorClock(clock))


def unpack_saved_status(fields: Sequence[Any]) -> ReplicaStatus:
    """Read a status from a member's own file.

    A partition that was created with an empty replica set never committed anything, so its tombstone counts as a new
    replica. If the election continued an earlier branch, the tombstone stays: it shows that data may be lost.
    """
    status, (*_, sets, _) = unpack_status(fields), fields
    never_began = not all(sets) and not status.has_data and set(status.clock) <= {status.term.branch}
    return Replica().status if never_began else status


def _counts(clock: VectorClock) -> dict[str, int]:
    return {} if clock is NO_CLOCK else {branch: clock.get(branch) for branch in clock}


def _left(entry: StoreEntry, now: float) -> float | None:
    return None if entry.expires is None else max(0.0, entry.expires - now)
