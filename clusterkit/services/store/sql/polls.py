"""Polls: each reads one register, and finds out who has changed the keys with a prefix since the last time.

They renew the leases of actors by key (`clusterkit.services.keyed.state.cache_lease`), which are short. So all polls of
a node share one statement, and a lane in which they do not wait for other reads.
"""

from collections.abc import Sequence
from typing import NamedTuple

from clusterkit.runtime import waking_time
from clusterkit.services.store.protocol.operations import KeyOperation, Outcome
from clusterkit.services.store.sql.dialect import EPOCH, FIRST_KEPT, NEWEST, Dialect
from clusterkit.services.store.sql.lane import QueuedOperation
from clusterkit.services.store.sql.plan import READ_REGISTER, Plan, Row, Snapshot, keys_to_read

# The statements are made of constants. Keys are always parameters.
# ruff: noqa: S608

WRITER = 8  # bytes at the start of a write's id that identify its node
_MAX_CHANGES = 10_000  # that a poll looks at
_NO_STAMP = 1 << 62  # later than any change
_ROW, _CHANGE, _NEWEST, _FIRST_KEPT, _EPOCH = range(5)

POLL = f"""
    SELECT {_ROW}, key, value, 0 FROM clusterkit_entry WHERE key = ANY($5)
    UNION ALL SELECT {_CHANGE}, start, writer, max(stamp) FROM (
        SELECT substr(key, 1, $4) AS start, substr(request, 1, {WRITER}) AS writer, stamp FROM clusterkit_change
        WHERE stamp > CASE WHEN $1 > ({NEWEST}) - {_MAX_CHANGES} THEN $1 ELSE ({NEWEST}) - {_MAX_CHANGES} END
            AND stamp <= ({NEWEST}) AND key >= $2 AND key < $3
    ) AS changes GROUP BY start, writer
    UNION ALL SELECT {_NEWEST}, NULL, NULL, ({NEWEST})
    UNION ALL SELECT {_FIRST_KEPT}, NULL, NULL, {FIRST_KEPT}"""
_POLL_SERVER = f"{POLL} UNION ALL SELECT {_EPOCH}, NULL, {EPOCH}, 0"


class Polled(NamedTuple):
    """The answer to a poll."""

    sent: float
    """The `waking_time` after which the database was read."""
    register: Outcome
    writers: set[bytes] | None
    """The nodes, by their `WRITER` bytes, that have changed the keys after the poll's stamp; None if unknown."""
    stamp: int
    """The stamp of the newest change."""
    epoch: bytes | None
    """See `clusterkit.services.store.sql.database.Database.epoch`."""


def new_poll(register: str, prefix: str, stamp: int | None) -> KeyOperation:
    """Return an operation that reads ``register``, and finds who has written keys with ``prefix`` since ``stamp``.

    If ``stamp`` is None, the operation only reads the register.
    """
    return KeyOperation(READ_REGISTER, _NO_STAMP if stamp is None else stamp, register, prefix.encode())


async def run_polls(dialect: Dialect, batch: Sequence[QueuedOperation], *, is_server: bool) -> list[Polled]:
    """Run a batch of `new_poll`."""
    polls = [queued.operation for queued in batch]
    prefixes = [poll.packed or b"" for poll in polls]
    keys = [key.encode() for key in keys_to_read(polls)]
    arguments = min(poll.part for poll in polls), min(prefixes), max(prefixes) + b"\xff", max(map(len, prefixes)), keys
    sent = waking_time()
    found = await dialect.query(_POLL_SERVER if is_server else POLL, *arguments)
    rows = {key.decode(): Row(value, b"", None) for kind, key, value, _ in found if kind == _ROW}
    changes = [row[1:] for row in found if row[0] == _CHANGE]
    numbers = {kind: number for kind, _, _, number in found}
    epoch = next((value for kind, _, value, _ in found if kind == _EPOCH), None)
    newest = numbers[_NEWEST]
    oldest = max(numbers[_FIRST_KEPT] - 1, newest - _MAX_CHANGES)
    answers = []
    for poll, prefix, register in zip(polls, prefixes, Plan(polls, Snapshot(rows, (), 0.0)).outcomes, strict=True):
        writers = {writer for start, writer, stamp in changes if stamp > poll.part and start.startswith(prefix)}
        answers.append(Polled(sent, register, writers if oldest <= poll.part <= newest else None, newest, epoch))
    return answers
