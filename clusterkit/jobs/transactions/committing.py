"""Moves the rows of a Django transaction into the queue when it commits, so that later calls do not overtake them.

For a moment the producer is one more drainer, of its own rows. Its thread makes the queries, so it needs no further connection.
Nothing depends on its success: the workers move whatever it leaves.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeAlias

from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.transactions.django import DjangoOutbox
from clusterkit.jobs.transactions.draining import Drain

logger = logging.getLogger("clusterkit.jobs")

_Calls: TypeAlias = SimpleQueue[Callable[[], None] | None]

TIMEOUT = 2.0  # seconds for which a commit waits for the queue
_REST = 10.0  # seconds for which no commit waits after a failure


class Mover:
    """Moves the rows of one producer, whose table is used on ``loop``."""

    def __init__(self, table: JobTable, loop: asyncio.AbstractEventLoop) -> None:
        self._table = table
        self._loop = loop
        self._rests_until = 0.0

    def move(self, alias: str, ids: Sequence[str]) -> None:
        """Move those of some rows that exist. It raises nothing, since the transaction is committed."""
        is_on_a_loop = asyncio._get_running_loop() is not None  # noqa: SLF001 - it may be the one to wait for
        if is_on_a_loop or not self._loop.is_running() or self._loop.time() < self._rests_until:
            return
        calls: _Calls = SimpleQueue()

        def run(query: Callable[[], Any]) -> Awaitable[Any]:
            answer: Future[Any] = Future()
            calls.put(partial(fulfil, answer, query))
            return asyncio.wrap_future(answer)

        drain = Drain(self._table, DjangoOutbox(alias, None, run, only=ids))
        try:
            self._serve(asyncio.run_coroutine_threadsafe(drain.run(), self._loop), calls)
        except Exception as error:  # noqa: BLE001 - those of any database of Django
            if not drain.moved:  # otherwise the transaction was only large
                self._rests_until = self._loop.time() + _REST
            logger.info("the workers will move the committed jobs out of the outbox: %r", error)

    def _serve(self, done: Future[int], calls: _Calls) -> None:
        """Make the queries of a drain until it has ended. Raises its error, or `TimeoutError`."""
        deadline = self._loop.time() + TIMEOUT
        done.add_done_callback(lambda _: calls.put(None))
        try:
            with suppress(Empty):
                while (left := deadline - self._loop.time()) > 0 and (call := calls.get(timeout=left)):
                    call()
            done.result(0)
        finally:
            done.cancel()


def fulfil(answer: Future[Any], query: Callable[[], Any]) -> None:
    """Make a query for a drain in another thread, unless that has given up."""
    if answer.set_running_or_notify_cancel():
        try:
            answer.set_result(query())
        except Exception as error:  # noqa: BLE001 - the drain gets it
            answer.set_exception(error)
