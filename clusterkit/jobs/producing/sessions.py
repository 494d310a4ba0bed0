"""The destination for ``after_commit=``: the store, when a session of SQLAlchemy has committed.

The commit waits for the store and raises its error. The one exception is a blocking commit on the event loop of the
queue, which would wait for itself. A job that may be lost is always logged, since the caller may have been cancelled.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any, TypeAlias

from clusterkit.base.foreign_errors import add_note
from clusterkit.base.introspection.loops import running_loop
from clusterkit.errors import OperationError
from clusterkit.jobs import isolation
from clusterkit.jobs.producing.destinations import Run, Transactional
from clusterkit.jobs.producing.producer import Producer
from clusterkit.jobs.transactions import sqlalchemy

logger = logging.getLogger("clusterkit.jobs")

Work: TypeAlias = Callable[[Producer], Awaitable[None]]


class AfterSessionCommit(Transactional):
    """The store, when ``session`` has committed. ``run`` is given by a blocking caller, to reach the queue."""

    def __init__(self, producer: Producer, session: object, run: Run | None = None) -> None:
        super().__init__(producer)
        self._session, self._is_async = sqlalchemy.session_of(session)
        if self._is_async and run is not None:
            raise TypeError(
                "after_commit= is async: use it with `await node.jobs.submit(...)` of clusterkit.Node or connect()"
            )
        self._run = run

    def __str__(self) -> str:
        job_id, record = self.jobs[0]
        more = f" and {len(self.jobs) - 1:,} more" if len(self.jobs) > 1 else ""
        return f"the job {record.name!r} with id {job_id!r}{more}"

    async def flush(self) -> None:
        """Have the session store the jobs after its commit."""
        if self.jobs:
            sqlalchemy.after_commit(self._session, self, _store_committed)

    def run(self, work: Work) -> None:
        """Run ``work`` on the event loop of the queue, from inside the session's commit."""
        producer = self.producer
        if self._run is not None:
            self._run(work)
            return
        producer.check_open()
        if self._is_async:  # SQLAlchemy runs the commit in a greenlet, which can await
            if producer.sender.is_isolated and isolation.current is not None:
                producer = isolation.current.jobs.producer  # through it, an eager queue runs the jobs
            shielded = producer.arun(lambda target: asyncio.shield(target.sender.start(work(target))))
            import_module("sqlalchemy.util").await_only(shielded)
        elif running_loop() is producer.sender.loop:
            producer.sender.start(work(producer))
        else:
            producer.run(work)


class _Batch:
    """The calls of one transaction for one queue. They are stored in order, until the store fails."""

    def __init__(self) -> None:
        self.calls: list[AfterSessionCommit] = []
        self._stored = 0
        self._is_reported = False

    async def store(self, producer: Producer) -> None:
        try:
            for call in self.calls:
                await producer.sender.store(call.jobs)
                self._stored += 1
        except BaseException as error:
            self.report(error)
            raise

    def report(self, error: BaseException) -> None:
        if self._is_reported:
            return
        self._is_reported = True
        missing = ", ".join(map(str, self.calls[self._stored :]))
        if not missing:  # the error comes from a job, which the eager queue of a test has run
            return
        if isinstance(error, OperationError):
            error.executed = "maybe"
        add_note(error, f"The transaction is committed, but {missing} may not be enqueued.")
        logger.error("a transaction is committed, but %s may not be enqueued: %r", missing, error)


def _store_committed(calls: list[AfterSessionCommit]) -> None:
    """Store the jobs of a transaction.

    If any queue fails, the others are still tried, and the first error is raised.
    """
    batches: dict[Any, _Batch] = {}
    for call in calls:
        batches.setdefault(call.producer.sender, _Batch()).calls.append(call)
    errors = []
    for batch in batches.values():
        try:
            batch.calls[0].run(batch.store)
        except Exception as error:  # noqa: BLE001 - it is raised below
            batch.report(error)
            errors.append(error)
    if errors:
        raise errors[0]
