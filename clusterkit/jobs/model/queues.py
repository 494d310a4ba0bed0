"""Queues: classes of jobs that workers can be given. Pure.

A job's queue is a word among its needs, as in ``+queue=mail``. So each queue has its own line in the index and at the
dispatcher. A job without such a word, as from a producer that has only its name, is in the queue that the code of each
worker declares for it.

For each job name a worker has a *selection*: the queues from which it takes, or None for all. `UNSTATED` in a selection
stands for the jobs without a word.
"""

import re
from collections.abc import Collection, Iterable
from typing import Final, TypeAlias

from clusterkit.base.text import quoted
from clusterkit.errors import ConfigError
from clusterkit.jobs.model.records import QUEUE, JobRecord, queue_in
from clusterkit.jobs.model.transitions import require

DEFAULT: Final = "default"
"""The queue of a job that names none."""
UNSTATED: Final = ""

Selection: TypeAlias = frozenset[str] | None
_NAME = re.compile(r"[\w.:/@-]{1,100}")


def is_queue_name(name: object) -> bool:
    """Return whether something can be the name of a queue."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def check_queue(name: str) -> str:
    """Return the name of a queue. Raises `ConfigError`."""
    if not is_queue_name(name):
        hint = "; give several queues one by one" if isinstance(name, str) and "," in name else ""
        raise ConfigError(f"invalid queue {quoted(name)}: it must have 1 to 100 letters, digits or any of _.:/@-{hint}")
    return str.__str__(name)


def check_queues(names: Iterable[str]) -> frozenset[str]:
    """Return the names of one or more queues. Raises `ConfigError`."""
    if isinstance(names, str) or not isinstance(names, Iterable) or not (checked := frozenset(map(check_queue, names))):
        raise ConfigError(f'queues is {names!r:.80}: it must be a list of names such as ["mail"], or None for all')
    return checked


def in_queue(record: JobRecord, queue: str) -> JobRecord:
    """Return a job that is in ``queue`` instead of its former queue. An empty ``queue`` changes nothing."""
    if not queue:
        return record
    return require(require(record, QUEUE + queue_in(record.needs), is_needed=False), QUEUE + queue)


def selection_of(queues: frozenset[str], declared: str) -> frozenset[str]:
    """Return the selection of a worker that takes from ``queues``, for a function whose own queue is ``declared``."""
    return queues | {UNSTATED} if declared in queues else queues


def takes(selection: Collection[str] | None, lane: str) -> bool:
    """Return whether a selection includes the queue of a job, given the job's lane or its needs."""
    return selection is None or queue_in(lane) in selection
