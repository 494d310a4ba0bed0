"""Typed access to the records in the store of jobs."""

from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

from clusterkit.errors import Conflict, ValueUnreadable
from clusterkit.jobs.records import (
    JOB,
    WORKER,
    JobRecord,
    WorkerRecord,
    dump,
    job_id_of,
    job_key,
    load,
    load_worker,
)
from clusterkit.jobs.transitions import ttl_of
from clusterkit.store.store import Store
from clusterkit.store.table import Item

RESERVED = 32 << 10
"""The bytes of a record that its arguments and its result must leave for the other fields, such as a traceback."""


class Stored(NamedTuple):
    """A job's record and its version."""

    record: JobRecord
    version: str


def stored_in(job_id: str, item: Item) -> Stored | None:
    """Return the job in an item of the store; None if it does not exist. Raises `ValueUnreadable`."""
    return Stored(load(JobRecord, job_key(job_id), item.value), item.version) if item.exists else None


class JobTable:
    """Reads and writes jobs. All methods raise `NoQuorum`, `StoreError` and `ValueUnreadable`."""

    def __init__(self, store: Store) -> None:
        self.store = store

    async def read(self, job_id: str) -> Stored | None:
        """Return a job; None if it does not exist."""
        return stored_in(job_id, await self.store.item(job_key(job_id)))

    async def write(self, job_id: str, record: JobRecord, version: str) -> str:
        """Write a job over one version, or with ``""`` where there is none. Return the new one, or raise `Conflict`."""
        return await self.store.put(job_key(job_id), dump(record), version=version, ttl=ttl_of(record))

    async def change(self, job_id: str, decide: Callable[[JobRecord], JobRecord | None]) -> bool | None:
        """Replace a job by what ``decide`` returns, unless that is None. Return whether it did; None without a job."""
        while (stored := await self.read(job_id)) is not None:
            if (record := decide(stored.record)) is None:
                return False
            try:
                await self.write(job_id, record, stored.version)
            except Conflict:
                continue
            return True
        return None

    async def remove(self, job_id: str, should_remove: Callable[[JobRecord], bool]) -> bool:
        """Delete a job if its current record meets a condition, and return whether it did."""
        while (stored := await self.read(job_id)) is not None and should_remove(stored.record):
            try:
                await self.store.delete(job_key(job_id), version=stored.version)
            except Conflict:
                continue
            return True
        return False

    async def scan(self, after: str = "") -> AsyncIterator[tuple[str, JobRecord]]:
        """Iterate over the jobs after an id, without those of another format."""
        async for key, value in self.store.items(JOB, after=after and job_key(after)):
            try:
                yield job_id_of(key), load(JobRecord, key, value)
            except ValueUnreadable:
                continue

    async def workers(self) -> dict[str, WorkerRecord]:
        """Return the leases by worker id, without those of another format."""
        workers = {}
        async for key, value in self.store.items(WORKER):
            try:
                workers[key.removeprefix(WORKER)] = load_worker(key, value)
            except ValueUnreadable:
                continue
        return workers
