"""Drops the jobs that have not started by their deadlines.

A worker never starts such a job, and any reader drops it. Jobs that are neither offered nor read must be dropped too.
So a *notice* ``expiry/<deadline>/<id>`` is written before each record with a deadline, and dispatchers go through the
notices in the order of time. Everything here may be repeated, also concurrently.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from itertools import compress
from math import ceil, inf

from clusterkit.errors import ClusterError, Conflict, StoreError
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.django_tasks import task_of, title
from clusterkit.jobs.model.records import PROPOSED, TENTATIVE, WAITING, JobRecord
from clusterkit.jobs.storage.schedule_table import settle_proposal
from clusterkit.jobs.storage.table import BATCH, JobTable, Stored
from clusterkit.runtime import gather_all, now, wait_for_event, wall_time

logger = logging.getLogger("clusterkit.jobs")

NOTICES = "expiry/"
_IN_FLIGHT = 30.0  # seconds after a notice for which its record may still arrive
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.5, 60.0  # seconds between two sweeps


def _notice_of(job_id: str, record: JobRecord) -> str:
    return f"{NOTICES}{ceil(record.expires):012}/{job_id}"


def deadline_in(notice: str) -> int:
    """Return the time in the key of a notice."""
    return int(notice.split("/")[1])


class Expiry:
    """The deadlines of jobs and their notices. All methods but `sweep_forever` raise the errors of the store."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._next_at = inf
        self._has_earlier = asyncio.Event()

    async def announce(self, job_id: str, record: JobRecord) -> None:
        """Write the notice for a record that is about to be written, if it has a deadline."""
        if record.expires:
            await self._table.store.put(_notice_of(job_id, record), wall_time())

    async def announce_again(self, job_id: str, record: JobRecord, began: float) -> None:
        """Repeat `announce` if storing the job took so long that a sweep may have deleted the first notice.

        ``began`` is the wall time at which storing the job began.
        """
        if wall_time() > began + _IN_FLIGHT / 2:
            with suppress(ClusterError):  # the job is stored, so its producer must not see an error
                await self.announce(job_id, record)

    async def withdraw(self, job_id: str, record: JobRecord) -> None:
        """Delete the notice of a job that has run, which would otherwise stay until its deadline, however distant."""
        await self._table.store.delete(_notice_of(job_id, record))

    async def read(self, job_id: str) -> Stored | None:
        """Return a job, or None if it does not exist.

        A job that a schedule has proposed goes through `settle_proposal` first, and an overdue job is dropped.
        """
        stored = await settle_proposal(self._table, job_id)
        if stored is None or not stored.record.expires:
            return stored
        return (await self.current({job_id: stored})).get(job_id)

    async def current(self, jobs: dict[str, Stored]) -> dict[str, Stored]:
        """Mark the overdue jobs in ``jobs`` as expired in the store, and return all of ``jobs``, updated."""
        wall = wall_time()
        overdue = {job_id: job for job_id, job in jobs.items() if transitions.is_overdue(job.record, wall)}
        if overdue:
            with suppress(StoreError):  # on a full disk, jobs can still be read
                await self.drop(overdue)
                return jobs | await self._table.read_many([*overdue])
        return jobs

    async def drop(self, jobs: Mapping[str, Stored]) -> None:
        """Drop some waiting jobs unless they have changed since they were read. Count and log the dropped jobs."""

        async def is_dropped(job_id: str) -> bool:
            record, version = jobs[job_id]
            with suppress(Conflict):
                await self._table.write(job_id, transitions.expire(record, wall_time()), version)
                return True
            return False

        dropped = [*compress(jobs, await gather_all(map(is_dropped, jobs)))]
        counts = Counter(jobs[job_id].record.name for job_id in dropped)
        self._table.expired.update(counts)
        for name, job_id in {jobs[job_id].record.name: job_id for job_id in reversed(dropped)}.items():
            others = f", nor did {counts[name] - 1} more of that name" if counts[name] > 1 else ""
            task = task_of(jobs[job_id].record)
            extra = {"job": name, "job_id": job_id} | ({"task": task} if task else {})
            logger.warning(
                "job %s (%s) has expired: it did not start in time%s", job_id, title(name, task), others, extra=extra
            )

    # -- the notices

    def notice(self, key: str) -> None:
        """Tell `sweep_forever` of a new notice."""
        if deadline_in(key) < self._next_at:
            self._has_earlier.set()

    async def sweep_forever(self) -> None:
        """Drop each job when its deadline has passed."""
        while True:
            self._has_earlier.clear()
            self._next_at = inf
            try:
                self._next_at = await self.sweep()
            except ClusterError:
                self._next_at = 0.0
            await asyncio.sleep(_SHORTEST_PAUSE)
            if (left := self._next_at - wall_time()) > 0:
                await wait_for_event(self._has_earlier, min(left, _LONGEST_PAUSE) + 0.001)

    async def sweep(self, timeout: float = inf) -> float:
        """Review the notices that may be due, and return the wall time at which the next sweep is due.

        The sweep stops after about ``timeout`` seconds.
        """
        due: dict[str, float] = {}
        next_at, deadline = inf, now() + timeout
        async for key, written in self._table.store.items(NOTICES):
            if deadline_in(key) >= wall_time() + 1 or now() > deadline:  # its time is rounded up
                next_at = min(next_at, deadline_in(key))
                break
            due[key] = written
            if len(due) == BATCH:
                next_at, due = min(next_at, await self._review(due)), {}
        return min(next_at, await self._review(due)) if due else next_at

    async def _review(self, notices: dict[str, float]) -> float:
        """Drop the overdue jobs that ``notices`` refer to, and delete the notices that are no longer needed.

        Return the earliest deadline of the remaining notices, or infinity if none remains.
        """
        ids = {key: key.split("/", 2)[2] for key in notices}
        jobs = await self.current(await self._table.read_many([*dict.fromkeys(ids.values())]))

        def is_needed(key: str) -> bool:
            record = jobs[ids[key]].record if ids[key] in jobs else None
            if record is not None and record.state != PROPOSED and ceil(record.expires) == deadline_in(key):
                return record.state in (WAITING, TENTATIVE)
            return wall_time() < notices[key] + _IN_FLIGHT

        kept = set(filter(is_needed, notices))
        await gather_all(self._table.store.delete(key) for key in notices if key not in kept)
        return min(map(deadline_in, kept), default=inf)
