"""The outboxes of Django in `clusterkit.testing.IsolatedJobs`.

Rows are really inserted, so rollbacks take them back. They are drained with the test's own connection, which also sees those
that a ``TestCase`` never commits. Only the databases that have got rows are read, since a test may forbid the others.
"""

# ruff: noqa: SLF001 - like a mock, it uses private parts of the library

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from importlib import import_module
from queue import SimpleQueue
from typing import Any, TypeAlias

from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.transactions.committing import fulfil
from clusterkit.jobs.transactions.django import DjangoOutbox, open_transactions
from clusterkit.jobs.transactions.draining import Drain
from clusterkit.jobs.transactions.sending import Sender

Calls: TypeAlias = SimpleQueue[Callable[[], object] | None]


async def drain(sender: Sender, table: JobTable, calls: Calls | None) -> None:
    """Move the rows into the queue. The thread that serves ``calls`` makes the queries, or else the async ORM's thread."""

    def run(work: Callable[[], Any]) -> Awaitable[Any]:
        if calls is None:
            return import_module("asgiref.sync").sync_to_async(work)()  # type: ignore[no-any-return]
        done: Future[Any] = Future()
        calls.put(lambda: fulfil(done, work))
        return asyncio.wrap_future(done)

    if sender.aliases:
        undecided = await run(lambda: {connection.alias for connection in open_transactions(with_manual=True)})
        for alias in sender.aliases - undecided:
            sender.aliases.discard(alias)
            while await Drain(table, DjangoOutbox(alias, None, run)).run():
                pass


def drain_in_this_thread(sender: Sender, *_: object) -> None:
    """Block until `drain` has ended. It does nothing on an event loop, where Django allows no queries."""
    if sender.aliases and asyncio._get_running_loop() is None:
        calls: Calls = SimpleQueue()
        done = asyncio.run_coroutine_threadsafe(drain(sender, sender._table, calls), sender.loop)
        done.add_done_callback(lambda _: calls.put(None))
        while (call := calls.get()) is not None:
            call()
        done.result()
