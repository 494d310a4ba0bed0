"""A dispatcher's view of the store of jobs, and which of the workers in it are alive."""

import logging
from collections.abc import Mapping
from math import inf

from clusterkit.base.warning_limit import WarningLimit
from clusterkit.errors import ValueUnreadable
from clusterkit.jobs.dispatch.liveness import Liveness
from clusterkit.jobs.model.backlog import JobBacklog
from clusterkit.jobs.model.info import fits_none
from clusterkit.jobs.model.records import (
    CRON,
    PAUSE,
    RATE,
    SAVED,
    WORKER,
    Declaration,
    ScheduleRecord,
    WorkerRecord,
    load,
    load_holders,
    load_worker,
    worker_of,
)
from clusterkit.runtime import now
from clusterkit.services.store.limits import unpack

logger = logging.getLogger("clusterkit.jobs")

KINDS = (WORKER, CRON, SAVED, PAUSE, RATE)
"""The prefixes of the records that a mirror holds completely."""
_LAG = 1.0  # seconds for which a renewal may arrive after the death of its worker


class Mirror:
    """The leases, the schedules and the front of the queue.

    A `clusterkit.jobs.dispatch.follower.Follower` fills it, so it may lag behind the store.
    """

    def __init__(self, liveness: Liveness) -> None:
        self.liveness = liveness
        self.backlog = JobBacklog()
        self.leases: dict[str, WorkerRecord] = {}
        self.schedules: dict[str, ScheduleRecord] = {}
        self.saved: dict[str, Declaration] = {}
        self.changed_schedules: set[str] = set()
        """The names of the schedules whose records or jobs have changed. `Schedules.review` empties the set."""
        self.is_synced = False
        self.offers_from = inf
        """The loop time from which the dispatcher may offer jobs, even if it does not know them all yet."""
        self.changed_at = now()
        self._renewing: set[str] = set()  # the workers that have written their leases since the mirror was synced
        self._renewed_at: dict[str, float] = {}
        self._died_at: dict[str, float] = {}
        self._warnings = WarningLimit()

    def apply(self, key: str, packed: bytes | None) -> bool:
        """Apply a change of a record of one of the `KINDS`, and return whether the dispatcher needs to run a review.

        A review costs time in proportion to the number of workers, so the mere renewal of a live worker's lease does
        not cause a review. The exception is the oldest lease, whose renewals cause reviews at regular intervals.
        """
        kind, _, name = key.partition("/")
        former = self.leases.get(name)
        try:
            if packed is None:
                self._remove(kind + "/", name)
            else:
                self._put(kind + "/", name, unpack(packed, key))
        except ValueUnreadable as error:
            self.warn(error)
            self._remove(kind + "/", name)
        if key.startswith((CRON, SAVED)):
            self.changed_schedules.add(name)
            return True
        if not key.startswith(WORKER):
            return False
        is_renewal = former is not None and self.leases.get(name) == former
        return not is_renewal or name == next(iter(self.leases)) or self.liveness.seems_dead(name)

    def warn(self, problem: object) -> None:
        """Warn of a record in an unknown format, unless this mirror has warned of one already."""
        if self._warnings.allows():
            logger.warning("%s. This member leaves such records alone", problem)

    def _put(self, kind: str, name: str, value: object) -> None:
        if kind == WORKER:
            self.leases[name] = load_worker(kind + name, value)
            self._renewed_at[name] = now()
            if self.is_synced:
                self._renewing.add(name)
        elif kind == CRON:
            self.schedules[name] = load(ScheduleRecord, kind + name, value)
        elif kind == SAVED:
            self.saved[name] = load(Declaration, kind + name, value)
        elif kind == PAUSE:
            self.backlog.paused.add(name)
        else:
            self.backlog.rates[name] = load_holders(kind + name, value)
            self._drop_lost_tokens(name)

    def _remove(self, kind: str, name: str) -> None:
        if kind == WORKER:
            for by_worker in (self.leases, self._renewed_at, self._died_at):
                by_worker.pop(name, None)
            self._renewing.discard(name)
            for job_name in self.backlog.rates:
                self._drop_lost_tokens(job_name)
        elif kind == PAUSE:
            self.backlog.paused.discard(name)
        elif kind == SAVED:
            self.saved.pop(name, None)
        else:
            (self.schedules if kind == CRON else self.backlog.rates).pop(name, None)

    def _drop_lost_tokens(self, name: str) -> None:
        """Ignore the tokens of lost workers in a rate limit, so that jobs are offered in their place.

        The attempt of such a job then removes the token from the stored record.
        """
        tokens = self.backlog.rates[name].tokens
        tokens[:] = [token for token in tokens if worker_of(token) in self.leases]

    def is_dead(self, worker: str) -> bool:
        """Return whether a worker seems dead, and has not disproved that by renewing its lease."""
        if not self.liveness.seems_dead(worker):
            self._died_at.pop(worker, None)
            return False
        return worker not in self.leases or self._renewed_at[worker] < self._died_at.setdefault(worker, now()) + _LAG

    def is_alive(self, worker: str) -> bool:
        """Return whether gossip or a renewal shows that a worker runs.

        Its lease alone is no proof, because that may be left from an earlier run.
        """
        return worker in self._renewing or self.liveness.is_up(worker)

    def workers(self) -> Mapping[str, WorkerRecord]:
        """Return the leases of the workers that are not dead."""
        return {worker: record for worker, record in self.leases.items() if not self.is_dead(worker)}

    def fits_none(self, name: str, lane: str) -> bool:
        """Return whether the jobs of a lane have been refused by the versions of all workers."""
        return fits_none(name, lane, self.workers())
