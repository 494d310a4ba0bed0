"""A dispatcher's copy of the store of jobs, and which of the workers in it are alive."""

import logging
from collections.abc import Mapping

from clusterkit.errors import ValueUnreadable
from clusterkit.jobs.backlog import Backlog
from clusterkit.jobs.liveness import Liveness
from clusterkit.jobs.records import (
    CRON,
    JOB,
    WORKER,
    JobRecord,
    ScheduleRecord,
    WorkerRecord,
    job_id_of,
    load,
    load_worker,
)
from clusterkit.runtime import now
from clusterkit.store.changes import KeyDeleted, KeyPut

logger = logging.getLogger("clusterkit.jobs")

_LAG = 1.0  # seconds for which a renewal may arrive after the death of its worker


class Mirror:
    """The jobs, leases and schedules, as far as a watch has reported them."""

    def __init__(self, liveness: Liveness) -> None:
        self.liveness = liveness
        self.backlog = Backlog()
        self.leases: dict[str, WorkerRecord] = {}
        self.schedules: dict[str, ScheduleRecord] = {}
        self.is_synced = False
        self.changed_at = now()
        self._renewing: set[str] = set()  # the workers that have written their leases since the mirror was synced
        self._renewed_at: dict[str, float] = {}
        self._died_at: dict[str, float] = {}
        self._has_warned = False

    def apply(self, change: KeyPut | KeyDeleted) -> JobRecord | None:
        """Take a change. Return the new record if it is a job's."""
        self.changed_at = now()
        if isinstance(change, KeyPut):
            try:
                return self._put(change)
            except ValueUnreadable as error:
                if not self._has_warned:
                    logger.warning("%s. This member leaves such records alone", error)
                self._has_warned = True
        key = change.key
        if key.startswith(JOB):
            self.backlog.remove(job_id_of(key))
        elif key.startswith(WORKER):
            for by_worker in (self.leases, self._renewed_at, self._died_at):
                by_worker.pop(key.removeprefix(WORKER), None)
            self._renewing.discard(key.removeprefix(WORKER))
        elif key.startswith(CRON):
            self.schedules.pop(key.removeprefix(CRON), None)
        return None

    def take_renewal(self, change: KeyPut | KeyDeleted) -> bool:
        """Take a change of a live worker's lease. Return True if that is all there is to do; otherwise call `apply`.

        That is so for a mere renewal, except of the oldest lease, which serves as a pulse for reviews.
        """
        worker = change.key.removeprefix(WORKER)
        former = self.leases.get(worker) if change.key.startswith(WORKER) else None
        if former is None or worker == next(iter(self.leases)) or self.liveness.seems_dead(worker):
            return False
        self.apply(change)
        return self.leases.get(worker) == former

    def _put(self, change: KeyPut) -> JobRecord | None:
        key = change.key
        if key.startswith(JOB):
            record = load(JobRecord, key, change.value)
            self.backlog.put(job_id_of(key), change.version, record)
            return record
        if key.startswith(WORKER):
            self.leases[key.removeprefix(WORKER)] = load_worker(key, change.value)
            self._renewed_at[key.removeprefix(WORKER)] = self.changed_at
            if self.is_synced:
                self._renewing.add(key.removeprefix(WORKER))
        elif key.startswith(CRON):
            self.schedules[key.removeprefix(CRON)] = load(ScheduleRecord, key, change.value)
        return None

    def is_dead(self, worker: str) -> bool:
        """Return whether a worker seems dead, and has not disproved that by renewing its lease."""
        if not self.liveness.seems_dead(worker):
            self._died_at.pop(worker, None)
            return False
        return worker not in self.leases or self._renewed_at[worker] < self._died_at.setdefault(worker, now()) + _LAG

    def is_alive(self, worker: str) -> bool:
        """Return whether gossip or a renewal shows that a worker runs. Its lease alone may be left from an earlier run."""
        return worker in self._renewing or self.liveness.is_up(worker)

    def workers(self) -> Mapping[str, WorkerRecord]:
        """Return the leases of the workers that are not dead."""
        return {worker: record for worker, record in self.leases.items() if not self.is_dead(worker)}

    def has_other_version(self, name: str, fingerprint: str) -> bool:
        """Return whether a worker runs a job with another fingerprint."""
        return any(record.jobs.get(name, fingerprint) != fingerprint for record in self.workers().values())
