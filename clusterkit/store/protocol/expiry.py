"""Checks the expiry times that a replica has read from its disk, before it leads and deletes values by them. Pure.

A member measures the time for which it was stopped with its wall clock, which may be wrong. So a candidate compares a few of
those values with the replicas that have promised. If one of them has more time left, the candidate postpones all of its own.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from clusterkit.store.protocol.context import Context
from clusterkit.store.protocol.messages import ReadValues
from clusterkit.store.protocol.records import unpack_entry

_SAMPLES = 8  # keys
_TOLERANCE = 1.0  # seconds


def check_expiry(context: Context, part: int, replicas: Iterable[str], then: Callable[[], object]) -> None:
    """Compare with other replicas if that is needed, and call ``then`` when any correction is on disk."""
    replica = context.replica(part)
    keys = replica.unchecked()
    keys = keys[:: -1 - len(keys) // _SAMPLES]  # the last to expire first, in case a reply has room for only one
    awaited = dict.fromkeys(other for other in replicas if other != context.me and keys)
    errors = [0.0]

    def replied(other: str, found: Sequence[Any] | None) -> None:
        del awaited[other]
        for key, fields in zip(keys, found or (), strict=False):
            own, theirs = replica.entries.get(key), unpack_entry(fields, context.now) if fields else None
            if own is None or theirs is None or (own.term, own.stamp) != (theirs.term, theirs.stamp):
                continue
            if own.expires is not None and theirs.expires is not None and theirs.expires > context.now:
                errors.append(theirs.expires - own.expires)
        if not awaited:
            finish()

    def finish() -> None:
        if max(errors) > _TOLERANCE and context.replica(part) is replica:
            for key in replica.postpone(max(errors)):
                context.changed(part, key)
        replica.loaded_stamp = 0
        context.after_save(then)

    for other in awaited:
        context.send(other, ReadValues(part, keys), partial(replied, other))
    if not awaited:
        finish()
