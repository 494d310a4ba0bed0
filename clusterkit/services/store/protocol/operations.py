"""The operations that a leader decides: reads and writes of one key. This module is pure."""

from typing import Any, Final, NamedTuple

from clusterkit.services.store.protocol.entries import (
    Change,
    StoreEntry,
    Term,
    from_fields,
    version_at,
    version_of,
    written,
)
from clusterkit.services.store.protocol.fencing import NamedToken, token_of
from clusterkit.services.store.protocol.records import pack_entry
from clusterkit.services.store.protocol.replica import Replica

OK: Final = 0
CONFLICT: Final = 1  # the key does not have the expected version; the other fields are its current state
STALE: Final = 2  # a later holder of the lock has written; the version is its token
MOVED: Final = 3  # this member does not lead the partition; the version field names the likely leader
SILENT: Final = 4  # no majority answered; the version field names the silent members, and the value is None
_MAX_BASE = 1_024  # bytes


class Outcome(NamedTuple):
    """The result of a `KeyOperation`. It travels as a list of its fields. ``code`` is one of the constants above."""

    code: int
    packed: bytes | None = None
    version: str = ""
    ttl: float | None = None
    """Seconds until the value expires.

    The field has two other uses. In the answer to a query about a write, it is the seconds since the last write that
    the replica has forgotten. In a conflict with a missing key, it is the number of the write's ticket, if any.
    """
    siblings: list[Any] | None = None
    """The entry and its siblings, packed, if it has any."""


DONE: Final = Outcome(OK)


class KeyOperation(NamedTuple):
    """A read (``kind`` is "get") or a write ("put", "delete") of one key. "fence" only presents a token.

    A "fence" with the ``request`` of a write and no token asks about that write: see
    `clusterkit.services.store.routing.repeats`.
    """

    kind: str
    part: int
    key: str
    packed: bytes | None = None
    ttl: float | None = None
    """Seconds; with -1 a new value expires when the former one would have."""
    version: str | None = None
    """The version that a write expects. A read may have a `confirmation` here."""
    request: bytes = b""
    fence: NamedToken | None = None
    """The key of a mark, and the token of the writer: see `clusterkit.services.store.protocol.fencing`."""


def confirmation(term: Term, follower: str) -> str:
    """Return the text by which the replica ``follower`` confirms that it has promised no term later than ``term``."""
    return f"{term.number}\0{term.leader}\0{follower}"


def outcome_of(entry: StoreEntry | None, now: float, code: int = OK) -> Outcome:
    """Convert an entry to an outcome."""
    if entry is None:
        return DONE if code == OK else Outcome(code)
    left = None if entry.expires is None else max(0.0, entry.expires - now)
    siblings = None
    if entry.siblings:
        siblings = [pack_entry(version, now) for version in (entry, *entry.siblings)]
    return from_fields(Outcome, (code, entry.packed, version_of(entry), left, siblings))


def limited(outcomes: list[Outcome], limit: int) -> list[Outcome]:
    """Limit the values of outcomes to ``limit`` bytes in all, or to a single value if that is larger.

    The outcomes that do not fit become `MOVED`, so their callers ask again. The largest values stay, so that each value
    is sent in the end.

    >>> [outcome[:2] for outcome in limited([Outcome(OK, b"a"), Outcome(OK, b"bcd"), Outcome(OK)], limit=3)]
    [(3, None), (0, b'bcd'), (0, None)]
    """
    if len(outcomes) == 1:
        return outcomes
    sizes = {
        place: len(packed) + sum(len(sibling[0]) for sibling in siblings or ())
        for place, (_, packed, _, _, siblings) in enumerate(outcomes)
        if packed
    }
    if len(sizes) > 1 and sum(sizes.values()) > limit:
        left = limit
        for place in sorted(sizes, key=sizes.__getitem__, reverse=True):
            left -= sizes[place]
            if left < 0 and left + sizes[place] < limit:
                outcomes[place] = Outcome(MOVED)
    return outcomes


def decide(
    replica: Replica, operation: KeyOperation, term: Term, stamp: int, now: float
) -> tuple[Outcome, Change | None]:
    """Evaluate ``operation`` against ``replica``, and return the outcome and the change to apply (None for no change).

    A write whose request id was applied before is acknowledged without being applied twice.
    """
    kind, _, key, packed, ttl, version, request, fence = operation
    entry: StoreEntry | None = replica.entries.get(key)

    # An expired value counts as missing. `late` deletes it, unless the operation makes a change of its own.
    late = None
    if entry is not None and entry.expires is not None and entry.expires <= now:
        entry, late = None, Change(key, None, term, stamp, expired=True)
    if kind == "get":
        return outcome_of(entry, now), late

    # A repeat is recognized before the conditions are checked, because its first attempt may have changed the version.
    if request in replica.requests:
        return _repeat(replica, operation, entry, term, stamp)

    # Check the conditions: the fencing token, and then the expected version.
    if fence is not None and (highest := token_of(replica.entries.get(fence[0]))) > fence[1]:
        return Outcome(STALE, version=str(highest)), late
    if kind == "fence":
        return Outcome(OK, ttl=now - replica.forgotten_at if request else None), late
    if version is not None and version != version_of(entry):
        return outcome_of(entry, now, CONFLICT), late

    if kind == "delete":
        return DONE, Change(key, None, term, stamp, request) if entry else late
    assert packed is not None
    expires = None if ttl is None else now + ttl
    if ttl == -1:
        expires = entry.expires if entry else None
    change = written(key, packed, term, stamp, expires, _base_of(entry, term), request)
    return from_fields(Outcome, (OK, None, version_at(term, stamp), None, None)), change


def _repeat(
    replica: Replica, operation: KeyOperation, entry: StoreEntry | None, term: Term, stamp: int
) -> tuple[Outcome, Change | None]:
    """Return the outcome that acknowledges a write which was applied before, and the change to apply, if any.

    A write that was applied in an earlier branch may never have been committed there, and a merge would then treat its
    value as replaced. So a value that is still current is written again, in the branch that acknowledges the write.
    """
    is_current = entry is not None and entry.stamp == replica.requests[operation.request] and not entry.siblings
    if entry is not None and is_current and entry.term.branch != term.branch:
        change = written(operation.key, entry.packed, term, stamp, entry.expires, _base_of(entry, term), b"")
        return Outcome(OK, version=version_at(term, stamp)), change
    return Outcome(OK, version="" if operation.kind == "delete" else replica.version_by(operation.request)), None


def _base_of(before: StoreEntry | None, term: Term) -> StoreEntry | None:
    """Return the value with which the branch of a term began, for merging; None in the first branch and for new keys.

    The base travels in the same message as the new value, so a large base is not kept.
    """
    if before is None or len(before.packed) > _MAX_BASE:
        return None
    if before.term.branch == term.branch:
        return before.base
    return before._replace(siblings=(), base=None)
