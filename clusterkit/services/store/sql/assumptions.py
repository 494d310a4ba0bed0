"""Plans a batch of writes without reading first, which saves a round trip to a server. Pure.

A conditional write says which version it expects, and that is usually right. So the plan is made from the rows that its
operations expect. Its guards protect it like any other plan. If a guard fails, the same statement returns the real
rows, so a wrong assumption costs no more round trips than reading first.

The database's time is unknown here. The plan is made at time 0, so each ``expires`` is a duration, and `KEEP` stands for
the expiry time of the row that is replaced. The server converts both, and refuses the plan if a guarded row has expired.
"""

from collections import ChainMap
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf

from clusterkit.services.store.protocol.entries import from_fields
from clusterkit.services.store.protocol.fencing import MARK
from clusterkit.services.store.protocol.operations import OK, KeyOperation
from clusterkit.services.store.sql.plan import ANY_VERSION, CHANGE_REGISTER, TICKET, Plan, Row, RowChange, Snapshot

KEEP = inf
_MAX_ROWS = 2_000
_MAX_SIZE = 2_048  # bytes of a remembered value


class Assumptions:
    """Makes plans without reading.

    It remembers the rows of locks and fences, because their operations do not name the versions that they expect.
    """

    def __init__(self) -> None:
        self._rows: dict[str, Row] = {}  # the least recently seen first

    def plan(self, operations: Sequence[KeyOperation]) -> Plan | None:
        """Return a plan that is made from the rows which the operations expect, or None if they have to be read.

        Every operation must succeed and write in that plan, because an outcome without a write would have no guard. The
        result is also None if an operation does not say enough about its row, or expects an impossible version.

        >>> put = KeyOperation("put", 0, "key", b"x", version="61", request=b"b")
        >>> Assumptions().plan([put]).guards, Assumptions().plan([put, put._replace(request=b"c")])
        ({b'key': b'a'}, None)
        """
        rows: dict[str, Row] = {}
        for kind, _, key, _, ttl, version, _, _ in reversed(operations):  # the first operation on a key counts
            if kind == CHANGE_REGISTER:
                continue
            if kind not in ("put", "delete") or (ttl == -1 and version is None):
                return None
            try:
                if version == "":
                    rows.pop(key, None)
                else:
                    rows[key] = from_fields(Row, (b"", _parse(version), KEEP))
            except ValueError:  # no row has such a version
                return None
        is_plain = all(operation.fence is None and operation.kind != CHANGE_REGISTER for operation in operations)
        plan = Plan(operations, Snapshot(rows if is_plain else ChainMap(rows, self._rows), (), 0.0))
        written = {change.request for change in plan.changes}
        results = zip(operations, plan.outcomes, strict=True)
        return plan if all(outcome.code == OK and op.request in written for op, outcome in results) else None

    def note_read(self, keys: Collection[str], rows: Mapping[str, Row]) -> None:
        """Remember the result of reading some keys."""
        for key in keys:
            if key.startswith(MARK):
                self._remember(key, rows.get(key))

    def note_written(self, changes: Iterable[RowChange]) -> None:
        """Remember the changes of a commit."""
        for key, value, request, _, _ in changes:
            if not key[0]:
                self._remember(key.decode(), None if value is None else Row(value, request, None))

    def _remember(self, key: str, row: Row | None) -> None:
        self._rows.pop(key, None)
        if row is not None and len(row.value) <= _MAX_SIZE and not key.startswith(TICKET):
            self._rows[key] = row._replace(expires=None)
            if len(self._rows) > _MAX_ROWS:
                del self._rows[next(iter(self._rows))]


def _parse(version: str | None) -> bytes:
    if version is None:
        return ANY_VERSION
    if (parsed := bytes.fromhex(version)) == ANY_VERSION:
        raise ValueError(version)
    return parsed
