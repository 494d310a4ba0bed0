"""Increments that PostgreSQL computes under its write lock, so that they take one round trip and never conflict.

To every other member, a `clusterkit.services.store.counters.Addition` looks like a put. The id under which the database
records it is its request followed by the former value. So a repeated addition finds its result for as long as writes
are remembered. An addition is withdrawn by recording its request followed by `WITHDRAWN`.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate, chain
from typing import Any

from clusterkit.services.store.counters import BUSY, NOT_ADDED
from clusterkit.services.store.limits import unpack
from clusterkit.services.store.protocol.operations import OK, KeyOperation, Outcome
from clusterkit.services.store.sql.lane import QueuedOperation

WITHDRAWN = b"\xc1"  # msgpack never uses this byte
RECORDED = "SELECT id FROM clusterkit_request WHERE id >= $1 AND id < $2"


def id_range(operation: KeyOperation) -> tuple[bytes, bytes]:
    """Return the range of ids in which `RECORDED` finds an operation. No packed number begins with 0xFF 0xFF."""
    return operation.request, operation.request + b"\xff\xff"


def rounds(batch: Sequence[QueuedOperation]) -> Iterator[list[QueuedOperation]]:
    """Split a batch into parts in which no key appears twice."""
    part: dict[str, QueuedOperation] = {}
    for queued in batch:
        if queued.operation.key in part:
            yield list(part.values())
            part = {}
        part[queued.operation.key] = queued
    if part:
        yield list(part.values())


def arguments_of(operations: Sequence[KeyOperation]) -> tuple[list[Any], ...]:
    """Return the arguments of ``clusterkit_add`` after the first.

    Totals and positions are floats, which hold them exactly: the driver would have to look another array type up.
    """
    amounts = [unpack(operation.packed or b"") for operation in operations]
    return (
        [operation.key.encode() for operation in operations],
        [(operation.version or "").encode() for operation in operations],
        [operation.request for operation in operations],
        [operation.ttl for operation in operations],
        [sum(own) if all(isinstance(amount, int) for amount in own) else None for own in amounts],
        list(chain.from_iterable(amounts)),
        list(accumulate(map(len, amounts))),
    )


def outcome_of(operation: KeyOperation, answer: bytes | None) -> Outcome:
    """Convert the ``answer`` of ``clusterkit_add`` for ``operation`` to an outcome.

    ``answer`` is the id under which the addition was recorded. It is empty if the key's turn is taken, and None if
    nothing was added.
    """
    if answer == b"":
        return BUSY
    if answer is None or answer == operation.request + WITHDRAWN:
        return NOT_ADDED
    return Outcome(OK, answer.removeprefix(operation.request) or None, answer.hex())
