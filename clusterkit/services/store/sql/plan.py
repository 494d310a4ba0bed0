r"""Decides a batch of operations from the rows that were read for it. Pure.

The outcomes are those of `clusterkit.services.store.protocol.operations`. No lock is held while a plan is made, so it
lists the versions on which its changes depend, its *guards*, and is committed only if they still hold. An operation
that changes nothing needs no guard: it takes effect at the moment of the read.

The version of a value is the id of the request that wrote it. So it is known before the commit, and is never given out
again, even after the database was restored from a backup.

=====================  ===========================================================================================
``<store>\0<key>``     a packed value
``\0<store>\0<lock>``  a fence mark: the highest token that a store has seen for a lock, in decimal
``\0\0r<key>``         a register of the locks: its version in 8 bytes, then its value unless it is free
``\0\0t<id in hex>``   the ticket of a repeated write, in decimal: see `clusterkit.services.store.protocol.tickets`
``\0\0lowest``         in decimal, the version of every register without a row: at least that of any removed one
=====================  ===========================================================================================
"""

from collections.abc import Collection, Iterable, Mapping
from hashlib import sha256
from math import inf
from typing import Final, NamedTuple

from clusterkit.services.store.protocol import tickets
from clusterkit.services.store.protocol.entries import from_fields
from clusterkit.services.store.protocol.operations import CONFLICT, DONE, OK, STALE, KeyOperation, Outcome

REGISTER: Final = "\0\0r"
LOWEST: Final = "\0\0lowest"
TICKET: Final = "\0\0t"
VERSION_SIZE: Final = 8  # bytes at the start of a register's row
ANY_VERSION: Final = b""
"""As a guard: the key must have a row, whatever its version."""

# The kinds of operation that a database has besides "get", "put", "delete" and "fence":
EXPIRE: Final = "expire"  # removes the row of a key if it has expired
READ_REGISTER: Final = "read register"
# Its `version` is the register's number in decimal, or a `register_state`. It skips `part` versions.
CHANGE_REGISTER: Final = "change register"

_KEEP_FREE = 3_600.0  # seconds for which a free register keeps its row


class Row(NamedTuple):
    """The value of a key. ``expires`` is Unix time on the database's clock."""

    value: bytes
    version: bytes
    expires: float | None


class Snapshot(NamedTuple):
    """The result of one read: rows by key, the requests that were applied before, and the database's time."""

    rows: Mapping[str, Row]
    applied: Collection[bytes]
    now: float


NOTHING_READ = Snapshot({}, (), 0.0)


class RowChange(NamedTuple):
    """A write of one row; without a ``value`` it deletes the row. ``request`` is unique, and becomes the version."""

    key: bytes
    value: bytes | None
    request: bytes
    expires: float | None = None
    expired: bool = False


def register_state(version: int, value: bytes | None) -> str:
    """Identify a register's state by its version and a hash of its value.

    The version is not enough, because a failover that loses changes reuses version numbers.
    """
    return f"{version} {sha256(value or b'').hexdigest()}"


def keys_to_read(operations: Iterable[KeyOperation]) -> set[str]:
    """Return the keys on which some operations depend. A plain put depends on none, and saves the read."""
    keys = set()
    for operation in operations:
        if operation.fence is not None:
            keys.add(operation.fence[0])
        if operation.kind != "put" or operation.version is not None or operation.ttl is not None:
            keys.add(operation.key)
            if operation.key.startswith(REGISTER):
                keys.add(LOWEST)
    return keys


def ticket_key(operation: KeyOperation) -> str:
    """Return the key of the ticket on which an operation depends, or an empty string.

    The ticket need not be read at first. A plan then assumes that there is no ticket, and guards that.
    """
    is_shared = isinstance(operation, tickets.SharedWrite)
    if (is_shared and tickets.needs_ticket(operation)) or tickets.opens_ticket(operation):
        return TICKET + operation.request.hex()
    return ""


class Plan:
    r"""The outcomes of some operations, in their order, and the changes that must be committed before they are reported.

    >>> put = KeyOperation("put", 0, "carts\0ada", b"x", version="", request=b"a")
    >>> plan = Plan([put, put._replace(request=b"b")], NOTHING_READ)
    >>> [outcome[:3] for outcome in plan.outcomes], list(plan.guards.values())
    ([(0, None, '61'), (1, b'x', '61')], [None])
    """

    def __init__(self, operations: Iterable[KeyOperation], snapshot: Snapshot) -> None:
        self.changes: list[RowChange] = []
        self.guards: dict[bytes, bytes | None] = {}
        """The version that each of these keys must have at the commit; None for no row."""
        self.valid_until = inf
        """The time at which the first value expires that a change depends on."""
        self._snapshot = snapshot
        self._applied = set(snapshot.applied)
        self._written: dict[str, RowChange] = {}
        self.outcomes = list(map(self.decide, operations))

    def decide(self, operation: KeyOperation) -> Outcome:
        """Add an operation to the plan, and return its outcome."""
        kind = operation.kind
        if kind == "get":
            return self.read(operation.key)
        if kind in (READ_REGISTER, CHANGE_REGISTER):
            return self._register(operation)
        if kind == EXPIRE:
            return self._expire(operation.key, operation.request)
        if (kind == "fence" or type(operation) is not KeyOperation) and (key := ticket_key(operation)):
            self._guard(key)
            if kind == "fence" or self._row(key) is not None:
                return self._decide_with_ticket(operation, key)
        return self._decide_write(operation)

    def _decide_with_ticket(self, operation: KeyOperation, key: str) -> Outcome:
        ticket = self._number(key)
        if ticket == tickets.FINISHED:
            self._applied.add(operation.request)
        outcome = self._decide_write(tickets.apply_ticket(operation, ticket))
        outcome, raised = tickets.record_outcome(operation, ticket, outcome)
        if raised > ticket:
            time = self._snapshot.now
            change_id = b"%f/%d/%b" % (time, raised, operation.request)  # unique, even after a ticket has expired
            self._change(key, b"%d" % raised, change_id, time + tickets.TICKET_TTL)
        return outcome

    def _decide_write(self, operation: KeyOperation) -> Outcome:
        kind = operation.kind
        if operation.request in self._applied:
            return Outcome(OK, version="" if kind == "delete" else operation.request.hex())
        if operation.fence is not None:
            mark, token = operation.fence
            if (highest := self._number(mark)) > token:
                return Outcome(STALE, version=str(highest))
            self._raise(mark, token, operation.request)
        return DONE if kind == "fence" else self._write(operation)

    def read(self, key: str) -> Outcome:
        """Return the outcome of getting a key, after the changes so far."""
        return self._outcome(OK, self._live(key))

    def _write(self, operation: KeyOperation) -> Outcome:
        key, ttl, version = operation.key, operation.ttl, operation.version
        is_delete = operation.kind == "delete"
        expires = None if ttl is None else self._snapshot.now + ttl
        if is_delete or version is not None or ttl == -1:
            row = self._live(key)
            if version is not None and version != (row.version.hex() if row else ""):
                return self._outcome(CONFLICT, row)
            if is_delete and row is None:
                return DONE
            self._guard(key, is_exact=not is_delete or version is not None)
            if ttl == -1:
                expires = row.expires if row else None
        if operation.fence is not None:
            self._guard(operation.fence[0])
        self._change(key, None if is_delete else operation.packed, operation.request, expires)
        return DONE if is_delete else from_fields(Outcome, (OK, None, operation.request.hex(), None, None))

    def _expire(self, key: str, request: bytes) -> Outcome:
        if (row := self._row(key)) is not None and self._live(key) is None:
            if key.startswith(REGISTER):
                self._raise(LOWEST, int.from_bytes(row.value[:VERSION_SIZE]), request)
            self._guard(key)
            self._change(key, None, request, expired=True)
        return DONE

    def _register(self, operation: KeyOperation) -> Outcome:
        """Read a register, or change it if it has the expected version. An expired row counts until it is removed."""
        key, value = operation.key, operation.packed
        row = self._row(key)
        version = self._number(LOWEST) if row is None else int.from_bytes(row.value[:VERSION_SIZE])
        current = (row.value[VERSION_SIZE:] or None) if row else None
        if operation.version is None:
            return Outcome(OK, current, str(version))
        new = int(operation.version.partition(" ")[0]) + operation.part + 1
        if operation.request not in self._applied:
            if operation.version not in (str(version), register_state(version, current)):
                return Outcome(CONFLICT, current, str(version))
            self._guard(key)
            if row is None:
                self._guard(LOWEST)
            expires = self._snapshot.now + _KEEP_FREE if value is None else None
            self._change(key, new.to_bytes(VERSION_SIZE) + (value or b""), operation.request, expires)
        return Outcome(OK, value, str(new))

    # -- rows, with the changes of this plan

    def _row(self, key: str) -> Row | None:
        if (change := self._written.get(key)) is None:
            return self._snapshot.rows.get(key)
        return None if change.value is None else Row(change.value, change.request, change.expires)

    def _live(self, key: str) -> Row | None:
        row = self._row(key)
        return row if row is None or row.expires is None or row.expires > self._snapshot.now else None

    def _number(self, key: str) -> int:
        return 0 if (row := self._row(key)) is None else int(row.value)

    def _outcome(self, code: int, row: Row | None) -> Outcome:
        if row is None:
            return DONE if code == OK else Outcome(code)
        left = None if row.expires is None else row.expires - self._snapshot.now
        return from_fields(Outcome, (code, row.value, row.version.hex(), left, None))

    def _raise(self, key: str, number: int, request: bytes) -> None:
        if number > self._number(key):
            self._guard(key)
            self._change(key, b"%d" % number, request + b"/%d" % number)

    def _guard(self, key: str, *, is_exact: bool = True) -> None:
        if key in self._written:  # it no longer depends on what was read
            return
        row = self._snapshot.rows.get(key)
        self.guards[key.encode()] = None if row is None else row.version if is_exact else ANY_VERSION
        if row is not None and row.expires is not None and row.expires > self._snapshot.now:
            self.valid_until = min(self.valid_until, row.expires)

    def _change(
        self, key: str, value: bytes | None, request: bytes, expires: float | None = None, *, expired: bool = False
    ) -> None:
        change = self._written[key] = from_fields(RowChange, (key.encode(), value, request, expires, expired))
        self._applied.add(request)
        self.changes.append(change)
