"""The jobs in a database, for a command that uses no member.

Such a command joins no ring, leaves no record of itself, runs no job and creates no table. Each change is the same
conditional write that a member would make, so members may start and stop meanwhile. They notice the change at their
next poll of the change log.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from typing import Any

from clusterkit.base.contexts import asynccontextmanager
from clusterkit.config import Config
from clusterkit.errors import StoreError
from clusterkit.jobs.model.constants import STORE
from clusterkit.jobs.model.records import WorkerRecord
from clusterkit.jobs.producing.queue import JobQueue
from clusterkit.jobs.storage.index import DatabaseIndex
from clusterkit.services.locks.database import DatabaseRegisters
from clusterkit.services.store.detached import DetachedStores
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.url import DatabaseUrl

_INDEX_QUERIES = ("tally", "newest", "find", "find all")


class DatabaseJobs(JobQueue):
    """A queue that cannot wait for a job, because it has no watches. `open_jobs` creates it."""

    def __init__(self, database: Database, config: Config) -> None:
        stores = DetachedStores.without_member(database, config)
        super().__init__(stores(STORE), max_value=stores.max_value)
        self._index = DatabaseIndex(database, creates=False)
        self._sessions = DatabaseRegisters(database)

    async def ask_index(self, query: str, *arguments: Any) -> Any:
        """Answer a query from the index in the database.

        Return None if that index does not serve such a query, is not usable, or fails with a `StoreError`.
        """
        with suppress(StoreError):  # on a full disk, jobs can still be counted and listed
            if query in _INDEX_QUERIES and await self._index.is_usable():
                return await self._index.answer(query, arguments)
        return None

    async def _workers(self) -> dict[str, WorkerRecord]:
        workers = await super()._workers()
        return {worker: record for worker, record in workers.items() if not self._sessions.has_ended(worker)}


@asynccontextmanager
async def open_jobs(url: DatabaseUrl, config: Config) -> AsyncIterator[DatabaseJobs]:
    """Open the jobs of a database that a member has used. Raises `StoreError` and `ConfigError`."""
    database = await open_database(url, config, creates=False, timeout=config.call_timeout)
    async with aclosing(database), aclosing(DatabaseJobs(database, config)) as jobs:
        yield jobs
