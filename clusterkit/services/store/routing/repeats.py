"""Repeats a write whose outcome is unknown, without applying it twice.

Replicas remember only the last writes of a partition. So the leader is asked first: it knows the write, or says for how
many seconds back it remembers all writes. If the first attempt was made within that time, it was not applied. Both
sides measure durations on their own clocks, and the caller measures after the reply, so a delayed message errs on the
safe side.

Otherwise a write with a ``version`` is still sent, and its success proves that it was new. In all other cases the
caller gets ``executed="maybe"``.

A database gives no such duration, because it remembers far more than a partition. There the write is always repeated.

The query also makes the store record how it decides the write, so that an attempt which arrives after its repetition
changes nothing: see `clusterkit.services.store.protocol.tickets`.
"""

from collections.abc import Awaitable, Callable
from math import inf

from clusterkit.errors import NoQuorum, StoreError
from clusterkit.runtime import waking_clock
from clusterkit.services.store.protocol.operations import MOVED, OK, KeyOperation, Outcome
from clusterkit.services.store.protocol.tickets import expects_value, query_about

_FORGOTTEN = "the write may have happened, and its replicas no longer remember: read the key instead of using `retry`"


class Doubt:
    """The time at which a write with an unknown outcome was first sent, on `waking_clock` like the replicas' times.

    This is deliberately not a plain value, so that an error does not carry it to a node with another clock.
    """

    def __init__(self, since: float) -> None:
        self.since = since


ASSUMED_RECENT = Doubt(inf)
"""The doubt that counts every write as recent enough to be remembered.

It applies to a write to a database, which remembers far more than a partition, and to another process's error.
"""


async def repeat(do: Callable[[KeyOperation], Awaitable[Outcome]], write: KeyOperation, doubt: Doubt) -> Outcome:
    """Retry a ``write`` whose earlier attempt may have been applied, and return its outcome.

    ``do`` sends one operation to the leader. It is used to ask about the earlier attempt, and then to send the write
    again if that is safe. Raises `NoQuorum` if the replicas cannot tell whether the write was applied, and `StoreError`
    if that error is retried.
    """
    if doubt.since == -inf:  # another `NoQuorum` would keep a loop of retries running forever
        raise StoreError(_FORGOTTEN, executed="maybe")
    answer = await do(query_about(write))
    if answer.code >= MOVED or answer.version:
        return answer
    is_new = answer.ttl is None or waking_clock()() - doubt.since < answer.ttl
    if is_new or expects_value(write.version):  # a version that still matches also proves that the write is new
        outcome = await do(write)
        if is_new or outcome.code == OK or outcome.code >= MOVED:
            return outcome
    error = NoQuorum(_FORGOTTEN, executed="maybe", request=write.request)
    error.doubt = Doubt(-inf)
    raise error


def in_doubt(error: NoQuorum, doubt: Doubt | None) -> NoQuorum:
    """Record in an error that an attempt of its write may have been applied, for a later ``retry``."""
    if doubt is not None:
        error.executed = "maybe"
        if error.doubt is None or doubt.since < error.doubt.since:
            error.doubt = doubt
    return error
