"""Group commit: a `DatabaseLane` runs one batch of operations at a time, and collects the next one meanwhile.

Rules:

- Each operation ends by its own deadline. An operation that has time left is tried again when its batch fails for a
  reason that may be temporary. Request ids make that safe.
- ``executed`` is "no" only if no attempt that contained the operation can have committed.
- A batch continues when one of its operations times out. After an outage the oldest one is always nearly due, so no
  batch would ever finish otherwise. But no commit begins with an operation that has timed out: see `Outdated`.
- A batch is cancelled only if an operation has timed out, and the batch has run for the whole length of that timeout.
  Its connection is then probably dead. An operation with a short timeout does not cancel those with the usual one.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

from clusterkit.base.backoff import Backoff
from clusterkit.errors import ClusterError, Executed, NoQuorum, StoreError, UsageError
from clusterkit.runtime import Tasks, now, rng
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.dialect import CommitAttempt, Unavailable

MAX_BATCH = 200  # operations
MAX_BATCH_BYTES = 4 << 20  # of their values, apart from the last one
_FIRST_RETRY, _LAST_RETRY = 0.02, 0.5  # seconds
_SCAN_PAUSE = 2e-6  # seconds between two searches for late operations, for each operation that a search visits


def retry_delays() -> Backoff:
    """Return the delays between the tries to reach a database."""
    return Backoff(_FIRST_RETRY, _LAST_RETRY, rng("database"))


class Outdated(Exception):
    """An operation has timed out before the commit of its batch began, so the batch has to be planned without it."""


@dataclass(slots=True, eq=False)
class QueuedOperation:
    """An operation that waits for its outcome, which goes to ``future``. ``deadline`` is in loop time."""

    operation: KeyOperation
    timeout: float
    deadline: float
    future: asyncio.Future[Any]
    executed: Executed = "no"
    attempt: CommitAttempt | None = None
    """The commit that is under way with a change of this operation."""
    has_timed_out: bool = False

    def fail(self, error: Exception) -> None:
        """Raise an error in the caller, unless the caller was cancelled."""
        if not self.future.done():
            self.future.set_exception(error)


class DatabaseLane[R]:
    """A queue of operations. ``explain`` makes the message of a timeout from the last failure, which may be empty.

    ``timeout`` is the usual timeout of an operation.
    """

    def __init__(
        self,
        run: Callable[[Sequence[QueuedOperation]], Awaitable[Sequence[R]]],
        explain: Callable[[str], str],
        tasks: Tasks,
        timeout: float,
    ) -> None:
        self._timeout = timeout
        self._run = run
        self._explain = explain
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[QueuedOperation] = deque()
        self._batch: list[QueuedOperation] = []  # the running batch
        self._began = 0.0
        self._limit = asyncio.timeout(None)  # cancels that batch
        self._is_running = False
        self._failure = ""
        self._timer = ResettableTimer(self._loop)
        self._holding = ResettableTimer(self._loop)

    def add(self, operation: KeyOperation, timeout: float, hold: float = 0.0) -> asyncio.Future[R]:
        """Queue an operation. If the future is cancelled before its batch begins, the operation is left out.

        With ``hold``, an idle lane waits up to that many seconds before it begins a batch. An operation without
        ``hold`` ends that wait.
        """
        queued = QueuedOperation(operation, timeout, self._loop.time() + timeout, self._loop.create_future())
        self._waiting.append(queued)
        if queued.deadline < self._timer.at:
            self._set_timer(queued.deadline)
        if not self._is_running:
            if not hold:
                self._start()
            elif not self._holding.is_set:
                self._holding.call_later(hold, self._start)
        return queued.future

    def add_many(self, operations: Sequence[KeyOperation], timeout: float) -> list[asyncio.Future[R]]:
        """Queue at least one operation, as `add` does. They share a deadline."""
        first, loop = self.add(operations[0], timeout), self._loop
        deadline = self._waiting[-1].deadline
        others = [QueuedOperation(other, timeout, deadline, asyncio.Future(loop=loop)) for other in operations[1:]]
        self._waiting += others
        return [first, *[queued.future for queued in others]]

    def _start(self) -> None:
        self.stop_holding()
        self._is_running = True
        self._tasks.spawn(self._work(), "lane")

    def stop_holding(self) -> None:
        """Begin no batch for the operations that are held. The owner calls this before it ends the lane's task."""
        self._holding.cancel()

    async def _work(self) -> None:
        delays, was_outdated = None, False
        try:
            while batch := self._take():
                try:
                    await self._try(batch)
                except Outdated:
                    self._waiting.extendleft(reversed(batch))
                    # The first such batch may have waited for the end of an outage. A second one shows how long it
                    # takes to begin a commit. Operations with less time would spoil every further batch too.
                    self._time_out(margin=2 * (now() - self._began) if was_outdated else 0.0)
                    was_outdated = True
                except (Unavailable, NoQuorum, TimeoutError) as error:
                    self._failure = str(error) or self._failure
                    self._waiting.extendleft(reversed(batch))
                    delays, was_outdated = delays or retry_delays(), False
                    await asyncio.sleep(delays.next())
                else:
                    delays, was_outdated = None, False
                    await asyncio.sleep(0)  # the callers that were answered add their next operations first
        finally:
            self._is_running = False

    def _take(self) -> list[QueuedOperation]:
        batch: list[QueuedOperation] = []
        size = 0
        while self._waiting and len(batch) < MAX_BATCH and size < MAX_BATCH_BYTES:
            queued = self._waiting.popleft()
            if not queued.future.done():
                batch.append(queued)
                size += len(queued.operation.packed or b"")
        return batch

    async def _try(self, batch: list[QueuedOperation]) -> None:
        """Run a batch, and answer its callers. After an exception it has to be tried again."""
        self._batch, self._began = batch, self._loop.time()
        try:
            async with asyncio.timeout(None) as self._limit:
                outcomes = await self._run(batch)
        except Outdated, Unavailable, NoQuorum, TimeoutError:
            raise
        except asyncio.CancelledError:
            self._waiting.extend(batch)  # for `close`
            raise
        except Exception as error:  # noqa: BLE001 - every caller gets it
            # Trying again would not help, so the whole batch fails, and counts as done.
            reason = error.reason if isinstance(error, StoreError) else "unusable"
            text = str(error) if isinstance(error, ClusterError) else f"the database cannot be used: {error!r}"
            for queued in batch:
                failure = StoreError(text, reason=reason, executed=queued.executed)
                failure.__cause__ = error
                queued.fail(failure)
            return
        finally:
            self._batch = []

        self._failure = ""
        for queued, outcome in zip(batch, outcomes, strict=True):
            if not queued.future.done():
                queued.future.set_result(outcome)

    def _set_timer(self, at: float) -> None:
        if at < inf:
            self._timer.call_at(at, self._time_out)
        else:
            self._timer.cancel()

    def _time_out(self, margin: float = 0.0) -> None:
        """Fail the operations whose time is over, or will be within ``margin`` seconds."""
        limit = now() + margin + 0.001  # timers round to milliseconds
        left = [queued for queued in (*self._batch, *self._waiting) if not queued.has_timed_out]
        if late := [queued for queued in left if queued.deadline <= limit]:
            self._waiting = deque(queued for queued in self._waiting if queued.deadline > limit)
            text = self._explain(self._failure)
            for queued in late:
                queued.has_timed_out = True
                if queued.attempt is not None and not queued.attempt.abandon():
                    queued.executed = "maybe"
                queued.fail(NoQuorum(text, executed=queued.executed, request=queued.operation.request))
            self._limit_batch(min(queued.timeout for queued in late))
        earliest = min((queued.deadline for queued in left if queued.deadline > limit), default=inf)
        self._set_timer(max(earliest, now() + _SCAN_PAUSE * len(left)))

    def _limit_batch(self, timeout: float) -> None:
        """Set the end of the running batch, now that an operation with this timeout has failed."""
        if self._batch and not self._limit.expired():
            usual = min(self._timeout, max(queued.timeout for queued in self._batch))
            self._limit.reschedule(min(self._began + max(timeout, usual), self._limit.when() or inf))

    def close(self) -> None:
        """Fail all operations that are left. The owner has ended the lane's task."""
        self._set_timer(inf)
        text = "the node was closed before the database answered"
        while self._waiting:
            queued = self._waiting.popleft()
            if queued.executed == "maybe":
                queued.fail(NoQuorum(text, executed="maybe", request=queued.operation.request))
            else:
                queued.fail(UsageError(text))
