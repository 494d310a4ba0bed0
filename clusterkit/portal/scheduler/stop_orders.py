"""Decides which workers an order in the key ``StopWorker`` may stop. This module is pure.

An order must never stop a worker that was created after the order. Neither write has a timestamp, versions cannot be
sorted, and ids are reused. So a Transfer itself proves which write came first. It repeatedly notes the versions of the
workers' records, and then reads the key. If one `Reading` does not contain the order and the next does, every record
that was noted for the first reading is older than the order.

Only those records are deleted, each on condition that it still has the noted version. That is harmless to repeat,
however late, so several Transfers need no agreement, and nothing is stored. Without a proof, the key is left as it is.

So an order needs a Transfer that has read the key at most `MAX_GAP` seconds earlier. Any change of a record that was
not noted spares its worker: its creation, its acceptance by an agent, a move or a restart. The Transfer warns about an
order that it ignores, and about the spared workers that it knows of.
"""

from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from clusterkit.portal.items import PortalItem
from clusterkit.portal.scheduler.records import Worker, is_name, read_object

MAX_GAP = 5.0  # seconds between two readings; in a longer gap, a backup with an old order may have been restored


class Reading(NamedTuple):
    """One read of the key ``StopWorker``.

    ``item`` is the key's content, or None if the key is missing. ``workers`` and ``versions`` describe the workers'
    records as they were known at the time ``at``, just before the read.
    """

    at: float
    workers: Mapping[str, Worker]
    versions: Mapping[str, str]
    item: PortalItem | None


NO_READING = Reading(-inf, {}, {}, None)
"""The reading with which a Transfer starts. It is too old to prove anything."""


def decide(last: Reading, reading: Reading, now: float) -> dict[str, str] | str | None:
    """Return the workers to stop, each with the version that its record must have.

    Return None if the key has nothing new, and the reason as text if its new value must be ignored.
    A worker that was not noted before the order gets the version ``""``, which no existing record has.
    """
    item, former = reading.item, last.item
    if item is None or not item.value or (former and (former.value, former.version) == (item.value, item.version)):
        return None

    names = _named(item.value, {**last.workers, **reading.workers})
    if names is None:
        return 'it is neither {"workers": ["resize-1"]} nor {"taskName": "resize"}, without other fields'

    # The import of a backup writes an ignored order again, under a new version.
    if now - last.at > MAX_GAP or (former and former.value == item.value):
        return 'it may be older than the workers. To repeat it, set the key to "", and write it a second later'
    return {name: last.versions.get(name, "") for name in names}


def unknown_names(text: str, workers: Mapping[str, Worker]) -> list[str]:
    """Return the names in the valid stop order ``text`` that match none of the ``workers``: a task, or worker ids."""
    order = read_object(text)
    if "taskName" in order:
        return [] if _named(text, workers) else [order["taskName"]]
    return [name for name in dict.fromkeys(order["workers"]) if name not in workers]


def _named(text: str, workers: Mapping[str, Worker]) -> list[str] | None:
    """Return the workers that an order names, or None for any other text, which may be a program's own data."""
    match list(read_object(text).items()):
        case [("taskName", str(task))]:
            return [name for name, worker in workers.items() if worker.task == task]
        case [("workers", [*names])] if names and all(map(is_name, names)):
            return [name for name in names if name in workers]
    return None
