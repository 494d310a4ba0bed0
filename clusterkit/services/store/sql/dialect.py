"""What SQLite and PostgreSQL each provide, and the statements that they share.

Both have these tables, in schema version 1:

======================  ==================================================================================
``clusterkit_meta``     one row: the schema version and a random id
``clusterkit_entry``    the rows of `clusterkit.services.store.sql.plan`, by key
``clusterkit_change``   the recent changes, for watchers; the last one is never removed
``clusterkit_request``  the ids of the last `KEPT_REQUESTS` changes, so that a repeated write happens once
======================  ==================================================================================

Each change has a *stamp*, one more than the change before it. Stamps are given out under a lock that lasts until the
commit, so they become visible in order and without gaps, which the values of a PostgreSQL sequence do not.

Keys are UTF-8 bytes. They sort as Python's strings do, whatever the database's collation, and may contain NUL.
"""

import threading
from collections.abc import Collection, Sequence
from typing import Any, Protocol

from clusterkit.errors import ClusterError, StoreError
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.plan import VERSION_SIZE, Plan

SCHEMA_VERSION = 1
KEPT_REQUESTS = 250_000
KEPT_CHANGES = 30.0  # seconds; a watcher that is further behind reads its keys again
FEW_CHANGES = 100  # so few stay twice as long, and are removed together: an idle database is then written less often
MAX_ROWS = 1_000  # of a page, or of one read of the change log
MAX_BYTES = 4 << 20  # of their values, apart from the last one
TRIM_STEP = 10_000  # rows that one statement removes
PIECE_PREFIX = "\U0010ffffpiece/"
"""The prefix of the keys of large values' pieces. SQLite leaves them out of the change log, which they would bloat."""
READ_ONLY = "it is read-only"
"""How the text of `Unavailable` begins if the server refuses writes, as a former primary does during a failover."""
EPOCH = """convert_to(
    date_part('epoch', pg_postmaster_start_time())::text || ' ' || 'clusterkit_meta'::regclass::oid::text, 'UTF8')"""
"""An expression whose value changes with each restart or failover of PostgreSQL, and when the tables are restored."""


class Unavailable(ClusterError):
    """The database is unavailable for now. The operation is retried until its timeout, and then raises `NoQuorum`."""


class Quick(str):
    """A statement that usually reads few pages, so that SQLite may run it on the event loop."""

    __slots__ = ()


class CommitAttempt:
    """One try to commit a plan. It decides what a caller is told when the try fails or takes too long."""

    def __init__(self, attempt_id: bytes) -> None:
        self.id = attempt_id
        """Once this id is in the table of requests, the attempt cannot commit a plan that has guards."""
        self.is_rolled_back = False
        self._claim = threading.Lock()

    def begin(self) -> bool:
        """Mark the attempt as begun and return True, or return False if the attempt was already abandoned.

        Call this, in any thread, before anything is written.
        """
        return self._claim.acquire(blocking=False)

    def abandon(self) -> bool:
        """Give the attempt up. Return True if it is certain that it has written nothing and never will."""
        if self._claim.acquire(blocking=False):  # otherwise a thread may be setting the flag
            self.is_rolled_back = True
        return self.is_rolled_back


class Dialect(Protocol):
    """An open database. The methods raise `Unavailable` and `StoreError`, have no timeout, and may be cancelled.

    Statements are written as for PostgreSQL, and ``NOW`` stands for the database's Unix time.
    """

    device: int
    """The device of a SQLite file, which distinguishes it from a snapshot of its file system; 0 for a server."""
    local_host: str
    """This machine's address in its last TCP connection to the server; empty if there is none."""

    @property
    def identity(self) -> str:
        """A text that is equal for the members that use the same database; see `lasting_part`."""

    async def query(self, sql: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        """Run a statement that only reads, on one snapshot that has every acknowledged commit."""

    async def execute(self, sql: str, *arguments: Any) -> None:
        """Run a statement that writes, and that does no harm if it is lost or repeated."""

    async def commit(self, plan: Plan, attempt: CommitAttempt) -> bool:
        """Apply all changes of ``plan`` durably, and return True.

        Apply nothing and return False if a guard fails, or if one of the plan's request ids is already recorded.
        """

    async def aclose(self) -> None:
        """Close all connections."""


class ServerDialect(Dialect, Protocol):
    """A database on a server, to which each statement is a round trip."""

    @property
    def can_add(self) -> bool:
        """Whether `add` may be called."""

    @property
    def lineage(self) -> str:
        """A hexadecimal id that all copies of the database share."""

    async def identify(self) -> None:
        """Read `identity` again, which changes when a restored or renamed copy takes the place of the database."""

    async def tidy(self) -> None:
        """Remove what the commits of ended statements have left behind."""

    async def commit_assumed(
        self, plan: Plan, attempt: CommitAttempt, keys: Collection[str]
    ) -> Sequence[Sequence[Any]]:
        """Commit a plan of `clusterkit.services.store.sql.assumptions`, and return no rows.

        If the plan is refused, return the rows of `LOAD` for ``keys`` and for the plan's requests.
        """

    async def add(self, additions: Sequence[KeyOperation], attempt: CommitAttempt) -> Sequence[bytes | None] | None:
        """Commit additions to different keys, and return the answer for each; see `services.store.sql.additions`.

        The result is None if the caller should try again.
        """


def lasting_part(identity: str) -> str:
    """Return a database's identity without what differs after a restart of the machine."""
    return "-".join(identity.split("-")[:2])


def key_range(prefix: str) -> tuple[bytes, bytes]:
    """Return the range of the keys that begin with a prefix: the lowest such key, and a bound above all of them."""
    first = prefix.encode(errors="surrogatepass")
    return first, first + b"\xff"  # UTF-8 has no such byte


def check_schema(version: int, where: object) -> None:
    """Raise `StoreError` for tables of another schema version."""
    if version != SCHEMA_VERSION:
        raise StoreError(
            f"{where} has schema version {version}, and this clusterkit reads version {SCHEMA_VERSION}: upgrade clusterkit",
            reason="format",
        )


# The statements are made of the constants in this file alone. Keys, names and values are always parameters.
# ruff: noqa: S608

# They have no joins, and no min or max of a table: PostgreSQL may plan those as full scans while the table is small.
_NEWEST = "coalesce((SELECT stamp FROM clusterkit_change ORDER BY stamp DESC LIMIT 1), 0)"
FIRST_KEPT = "coalesce((SELECT stamp FROM clusterkit_change WHERE stamp >= $1 ORDER BY stamp LIMIT 1), 1)"
"""The first stamp from ``$1`` on that is still in the log."""
_LATER = f"stamp > $1 AND stamp <= {_NEWEST}"  # without statistics, only a range with two ends is taken to be narrow
_LIVE = "(expires IS NULL OR expires > NOW)"


def _oldest(table: str) -> str:
    """Select the first stamp of a table by bisection, or 1 if it is empty.

    While any transaction is open, PostgreSQL keeps the rows that were trimmed, and ``min`` would visit them all.
    """
    return f"""(
        WITH RECURSIVE bisection (known, step) AS (
            SELECT (SELECT stamp FROM {table} ORDER BY stamp DESC LIMIT 1), {1 << 30}
            UNION ALL SELECT coalesce((SELECT stamp FROM {table} WHERE stamp = known - step), known), step / 2
            FROM bisection WHERE step > 0
        ) SELECT coalesce(min(known), 1) FROM bisection)"""


def _first(table: str, order: str, condition: str) -> str:
    """Select the ``order`` column of the first rows, up to `MAX_ROWS` and until their values have `MAX_BYTES`."""
    return f"""
        SELECT {order} FROM (
            SELECT {order}, sum(size) OVER (ORDER BY {order}) - size AS earlier FROM (
                SELECT {order}, coalesce(length(value), 0) AS size FROM {table}
                WHERE {condition} ORDER BY {order} LIMIT {MAX_ROWS}
            ) AS sizes
        ) AS sums WHERE earlier < {MAX_BYTES}"""


def is_full(values: Sequence[bytes | None]) -> bool:
    """Return whether `PAGE` or `CHANGES` may have left rows out, given the values that it returned."""
    return len(values) >= MAX_ROWS or sum(len(value or b"") for value in values) >= MAX_BYTES


NEWEST = f"SELECT {_NEWEST}"
"""The stamp of the last change; 0 if there is none."""

LOAD = """
    SELECT key, value, version, expires FROM clusterkit_entry WHERE key = ANY($1)
    UNION ALL SELECT NULL, NULL, id, NULL FROM clusterkit_request WHERE id = ANY($2)
    UNION ALL SELECT NULL, NULL, NULL, NOW"""
"""The entries with the keys ``$1``, the recorded request ids among ``$2``, and the time."""

PAGE = f"""
    SELECT key, value, version, 0 FROM clusterkit_entry
    WHERE key = ANY(ARRAY({_first("clusterkit_entry", "key", f"key >= $1 AND key < $2 AND {_LIVE}")}))
    UNION ALL SELECT NULL, NULL, NULL, {_NEWEST}"""
"""The first live entries from the key ``$1`` to before ``$2``, and a row with the stamp of the last change."""

IN_SLOTS = "position(substr(sha256(key), 1, 1) IN $3) > 0"
"""A condition: the first byte of the key's SHA-256 is among the bytes ``$3``."""

CHANGES = f"""
    SELECT stamp, key, value, request, expired, 0 FROM clusterkit_change
    WHERE stamp = ANY(ARRAY({_first("clusterkit_change", "stamp", f"{_LATER} AND key >= $2 AND key < $3")}))
    UNION ALL SELECT {_NEWEST}, NULL, NULL, NULL, NULL, {FIRST_KEPT}"""
"""The first changes after the stamp ``$1`` of the keys from ``$2`` to before ``$3``, and a row with the log's ends."""

COUNT = f"SELECT count(*) FROM clusterkit_entry WHERE key >= $1 AND key < $2 AND {_LIVE}"
"""The number of live entries from the key ``$1`` to before ``$2``."""

KEY_AT = "SELECT key FROM clusterkit_entry WHERE key >= $1 AND key < $2 ORDER BY key LIMIT 1 OFFSET $3"
"""The key that has ``$3`` others before it in that range; no row if there are not so many."""

USED_REGISTERS = f"""
    SELECT key FROM clusterkit_entry WHERE key >= $1 AND key < $2 AND length(value) > {VERSION_SIZE}
    ORDER BY key LIMIT $3"""
"""Up to ``$3`` keys from ``$1`` to before ``$2`` whose values hold more than a version."""

EXPIRED_SINCE = f"""
    SELECT * FROM (
        SELECT key, expires FROM clusterkit_entry WHERE expires > $1 AND expires <= NOW ORDER BY expires LIMIT {MAX_ROWS}
    ) AS due UNION ALL SELECT NULL, NOW"""
"""The first entries that have expired after the time ``$1``, and a row with the time."""

HISTORY = f"""
    WITH oldest (change) AS (SELECT {_oldest("clusterkit_change")})
    SELECT {_NEWEST}, change, {_oldest("clusterkit_request")},
        (SELECT NOW - written FROM clusterkit_change WHERE stamp = change) FROM oldest"""
"""The stamps of the last change, the first change and the first request, and the age of the first change."""

OLD_CHANGES = f"""
    SELECT coalesce(max(stamp) + 1, 0) FROM clusterkit_change
    WHERE stamp >= $1 AND stamp < $2 AND written < NOW - {KEPT_CHANGES}"""
"""The stamp after the last change that is old enough to trim, among those from ``$1`` to before ``$2``; or 0."""

TRIM_CHANGES = "DELETE FROM clusterkit_change WHERE stamp >= $1 AND stamp < $2"
"""Deletes the changes with stamps from ``$1`` to before ``$2``."""

TRIM_REQUESTS = "DELETE FROM clusterkit_request WHERE stamp >= $1 AND stamp < $2"
"""Deletes the request ids with stamps from ``$1`` to before ``$2``."""
