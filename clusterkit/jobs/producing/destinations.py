"""Where prepared jobs go: to the store, to the store after a commit, to an outbox, or to the queue of a test.

A `Destination` serves one call. It runs in the caller's thread, where the application's connection is. For a blocking
caller its coroutines block instead of suspending, so that one piece of code serves both kinds of caller.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from clusterkit.errors import ClusterError, ConfigError
from clusterkit.jobs.model.outbox import Row, new_row
from clusterkit.jobs.producing.producer import Prepared, Producer
from clusterkit.jobs.storage.adding import Added, Adder
from clusterkit.jobs.storage.table import BATCH, JobTable
from clusterkit.jobs.transactions import django, postgres
from clusterkit.jobs.transactions.drivers import Driver
from clusterkit.jobs.transactions.sending import Sender
from clusterkit.runtime import entropy
from clusterkit.services.store.store import Store

T = TypeVar("T")
OnCommit: TypeAlias = Callable[[list[str]], object]
"""Gets the ids of some jobs when they are certain to run."""

_numbers = count()  # they keep the order of rows between which the clock has not advanced


class Run(Protocol):
    """How blocking code uses a producer."""

    def __call__(self, work: Callable[[Producer], Awaitable[T]], /) -> T:
        """Block until the work has ended on the event loop of the queue."""


class AsyncRun(Protocol):
    """How a coroutine uses a producer."""

    async def __call__(self, work: Callable[[Producer], Awaitable[T]], /) -> T:
        """Await the work on the event loop of the queue."""


class Reach(NamedTuple):
    """How a blocking caller reaches a queue. Each optional field saves a trip to the queue's event loop."""

    run: Run
    producer: Producer | None = None
    """A producer of this queue, if one is open."""
    store: Store | None = None
    """The store of jobs, if this thread can write to it itself. Its methods block instead of suspending."""

    async def arun(self, work: Callable[[Producer], Awaitable[T]]) -> T:
        """Implement `AsyncRun` by blocking."""
        return self.run(work)

    def current_producer(self) -> Producer:
        """Return the producer that `run` currently passes to its work, and open its node or client if necessary."""
        return self.run(lambda producer: asyncio.sleep(0, producer))


class Destination(ABC):
    """Gets the jobs that ``producer`` prepares for one call. The jobs come in batches, inside the ``on_send`` hooks."""

    def __init__(self, producer: Producer) -> None:
        self.producer = producer

    @abstractmethod
    async def write(self, jobs: Prepared) -> list[Added]:
        """Take a batch, and return what has become of each job."""

    async def flush(self) -> None:  # noqa: B027 - a store has nothing left to do
        """Complete the call, after all of its jobs were prepared and its hooks have ended."""


class ToStore(Destination):
    """Writes jobs to the store, for an async caller.

    The caller must be on the queue's event loop, unless the queue is the isolated queue of a test.
    """

    async def write(self, jobs: Prepared) -> list[Added]:
        """Store the jobs."""
        if self.producer.sender.is_isolated:
            return await self.producer.arun(lambda producer: producer.store(jobs))
        return await self.producer.store(jobs)


class ToStoreBlocking(Destination):
    """The store, for a blocking caller."""

    def __init__(self, reach: Reach) -> None:
        super().__init__(reach.producer or reach.current_producer())
        self._reach = reach

    async def write(self, jobs: Prepared) -> list[Added]:
        """Store ``jobs``, and return what has become of each job.

        The calling thread writes a single job itself if possible. A batch goes to the queue's event loop, where its
        writes share commits. A unique job goes there too, because calls for the same key wait for each other on that
        loop.
        """
        job_id, record = jobs[0]
        if self._reach.store is None or len(jobs) > 1 or record.is_unique:
            return self._reach.run(lambda producer: producer.store(jobs))
        added = await Adder(JobTable(self._reach.store)).add(job_id, record)
        self.producer.table.note_priority(record)  # this process's worker asks that table
        return [added]


class Transactional(Destination):
    """A destination whose jobs depend on a transaction. It collects the jobs, so that `flush` sends all or none."""

    def __init__(self, producer: Producer) -> None:
        super().__init__(producer)
        self.jobs: Prepared = []

    async def write(self, jobs: Prepared) -> list[Added]:
        """Keep the jobs for `flush`."""
        self.jobs += jobs
        return [Added(job_id, is_duplicate=False, is_pending=True) for job_id, _ in jobs]

    @abstractmethod
    async def flush(self) -> None:
        """Tie the jobs to the transaction."""

    def _ids(self) -> list[str]:
        return [job_id for job_id, _ in self.jobs]

    def _pages(self) -> list[list[Row]]:
        """Return the jobs as rows of an outbox, in pages that take one statement each."""
        rows = [new_row(*job, (next(_numbers) % 2**32).to_bytes(4) + entropy(8)) for job in self.jobs]
        return [rows[start : start + BATCH] for start in range(0, len(rows), BATCH)]


class AfterDjangoCommit(Transactional):
    """The store, when all of this thread's transactions have committed. ``name`` is the job's name."""

    def __init__(self, reach: Reach, name: str, on_commit: OnCommit) -> None:
        super().__init__(reach.current_producer())
        self._reach = reach
        self._name = name
        self._on_commit = on_commit

    async def flush(self) -> None:
        """Have Django store the jobs after the commit."""
        django.after_commits(self._store, self._ids())

    def _store(self) -> None:
        try:
            self._reach.run(lambda producer: producer.sender.store(self.jobs))
        except ClusterError as error:
            error.add_note(f"The transaction is committed, but its job {self._name!r} may not be enqueued.")
            raise
        self._on_commit(self._ids())


@dataclass
class _Commit:
    """The callback of one enqueuing call, for after the commit.

    The calls of a transaction share the list ``row_ids``, so the first callback moves the rows of all.
    """

    sender: Sender
    alias: str
    row_ids: list[str]
    then: Callable[[], object]

    def __call__(self) -> None:
        if row_ids := self.row_ids.copy():
            self.row_ids.clear()
            self.sender.committed(self.alias, row_ids)
        self.then()


class ToDjangoOutbox(Transactional):
    """The outbox in a database of Django, through a ``connection`` of this thread that is in a transaction."""

    def __init__(self, reach: Reach, connection: Any, on_commit: OnCommit) -> None:
        super().__init__(reach.current_producer())
        self._connection = connection
        self._on_commit = on_commit

    async def flush(self) -> None:
        """Insert the rows, and have them moved into the queue after the commit."""
        connection, sender, pages = self._connection, self.producer.sender, self._pages()
        alias = connection.alias
        sender.aliases.add(alias)
        for rows in pages:
            django.insert(alias, sender.group(), rows)
        if connection.in_atomic_block:
            callbacks = (entry[1] for entry in reversed(connection.run_on_commit))
            earlier = (one.row_ids for one in callbacks if isinstance(one, _Commit) and one.sender is sender)
            row_ids = next(earlier, [])
            row_ids += [row.id for rows in pages for row in rows]
            ids = self._ids()
            commit = _Commit(sender, alias, row_ids, partial(self._on_commit, ids))
            django.on_commit(connection, commit, lambda job_id: job_id in ids and django.is_in_atomic(connection))
        else:  # Django does not report a manual commit
            sender.committed(alias)
            self._on_commit(self._ids())


class ToPostgresOutbox(Transactional):
    """The outbox in the node's PostgreSQL, through a connection of the application that is in a transaction."""

    def __init__(self, producer: Producer, arun: AsyncRun, driver: Driver) -> None:
        super().__init__(producer)
        self._arun = arun
        self._driver = driver

    async def flush(self) -> None:
        """Insert the rows. Raises `ConfigError` if the connection does not lead to the table."""
        driver = self._driver
        address = await self._address(None)
        if address.problem_in(await driver.fetch(address.probe())):
            address = await self._address(address)
            if problem := address.problem_in(await driver.fetch(address.probe())):
                raise ConfigError(problem)
        for rows in self._pages():
            await driver.insert(address.table, rows)
        self.producer.sender.announce_soon(postgres.NAME)  # no driver reports its commit, so workers look several times

    async def _address(self, outdated: postgres.Address | None) -> postgres.Address:
        return await self._arun(lambda producer: producer.sender.address(outdated))


class ToTestQueue(Transactional):
    """The queue of a test, in place of `ToPostgresOutbox`. It has no outbox, so it does not wait for a commit."""

    def __init__(self, producer: Producer, arun: AsyncRun) -> None:
        super().__init__(producer)
        self._arun = arun

    async def flush(self) -> None:
        """Store the jobs."""
        await self._arun(lambda producer: producer.sender.store(self.jobs))
