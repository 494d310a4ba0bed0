"""Sends operations to one leader, many in one message, and passes each outcome to its recipient."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, TypeAlias

from clusterkit.runtime import Tasks, clock
from clusterkit.runtime.deadlines import Deadlines
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.runtime.waiter import Waiter, resume
from clusterkit.services.store.protocol.operations import MOVED, SILENT, KeyOperation, Outcome
from clusterkit.services.store.routing.pending import OutcomeWaiter

_MAX_BATCH = 1_000  # operations in one message
_MAX_DELAY = 0.01  # seconds that operations wait for the reply to the previous message
_OPERATION = 96  # bytes in addition to key and value

NOBODY = Outcome(MOVED)
LATE = Outcome(SILENT)


class Recipient(Protocol):
    """The receiver of an outcome, such as a future."""

    def done(self) -> bool:
        """Return whether the recipient has stopped waiting."""

    def set_result(self, outcome: Outcome, /) -> None:
        """Receive the outcome."""


_Waiting: TypeAlias = tuple[KeyOperation, float, Recipient, dict[Recipient, None]]
"""An operation, its deadline, its recipient, and its slot in `Deadlines`."""
OnOutcomes: TypeAlias = Callable[[Sequence[Outcome] | None], object]
"""Gets the outcomes of operations, or None if their member did not answer."""
Work: TypeAlias = Callable[[Sequence[KeyOperation], float, OnOutcomes], object]
"""Starts operations, with a timeout in seconds."""


class Batcher:
    """Sends operations to one member in batches. Those that arrive while a message is in flight share the next message.

    The next message does not wait long for the reply to the previous message, because a partition without a quorum must
    not delay the others.

    If the member ``is_remote``, waiting tasks resume as soon as its reply arrives, as the callers of an actor do. This node's
    own outcomes arrive in the middle of a step of the protocol, where no code of the program may run.
    """

    def __init__(self, work: Work, tasks: Tasks, limit: Callable[[], int], *, is_remote: bool) -> None:
        self._work = work
        self._is_remote = is_remote
        self._context = tasks.context.copy()  # callbacks must not inherit the deadline of one caller
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._now = clock()
        self._waiting: deque[_Waiting] = deque()
        self._sent: dict[int, list[_Waiting]] = {}  # by the number of the message
        self._number = 0
        self._is_busy = self._is_sending = False
        self._was_shared = False  # whether the last message had several operations
        self._delay_timer = ResettableTimer(self._loop)  # sends the next message if the reply is slow
        self._deadlines: Deadlines[Recipient] = Deadlines(self._loop, _time_out, self._context)

    @property
    def is_idle(self) -> bool:
        """Whether no operation is waiting or in flight."""
        return not (self._waiting or self._sent)

    def do(self, operation: KeyOperation, deadline: float, done: Recipient) -> None:
        """Start an operation. ``done`` gets its outcome later, which is `MOVED` if the member cannot be reached."""
        self._waiting.append((operation, deadline, done, self._deadlines.add(done, deadline)))
        if not self._is_busy:
            self._is_busy = True
            if self._was_shared:  # other callers are probably about to submit in this loop iteration too
                self._loop.call_soon(self._send, context=self._context)
            else:
                self._send()
        elif not self._delay_timer.is_set and self._number in self._sent:
            self._delay_timer.call_later(_MAX_DELAY, self._send, context=self._context)

    def close(self) -> None:
        """Fail all waiting operations."""
        self._delay_timer.cancel()
        for done in self._deadlines.clear():
            _time_out(done)

    def _send(self) -> None:
        self._delay_timer.cancel()
        batch = self._take()
        self._is_busy = bool(batch)
        if not batch:
            return
        self._was_shared = len(batch) > 1
        self._number += 1
        self._sent[self._number] = batch
        if self._waiting:
            self._delay_timer.call_later(_MAX_DELAY, self._send, context=self._context)
        operations, deadlines, _, _ = zip(*batch, strict=True)
        self._is_sending = True
        try:
            self._work(operations, max(0.001, max(deadlines) - self._now()), partial(self._answered, self._number))
        finally:
            self._is_sending = False

    def _answered(self, number: int, outcomes: Sequence[Outcome] | None) -> None:
        if self._is_sending:  # a leader that needs no other replica has decided synchronously
            self._loop.call_soon(self._answered, number, outcomes, context=self._context)
            return

        # Hand out the outcomes. The tasks in `woken` run only at the end, when the batcher is ready for them.
        batch = self._sent.pop(number)
        woken: list[Waiter] = []
        for (_, _, done, slot), outcome in zip(batch, outcomes or [NOBODY] * len(batch), strict=True):
            slot.pop(done, None)
            if done.done():
                continue
            if self._is_remote and type(done) is OutcomeWaiter:
                done.outcome, done.is_done = outcome, True
                woken.append(done)
            else:
                done.set_result(outcome)

        # Only the reply to the latest message counts here. For an earlier message, the timer has already sent the next
        # one, after `_MAX_DELAY`.
        if number == self._number:
            if self._waiting:  # the callers continue first, so that their next operations share the next message
                self._loop.call_soon(self._send, context=self._context)
            else:
                self._is_busy = False

        if woken:
            resume(self._loop, woken)

    def _take(self) -> list[_Waiting]:
        batch: list[_Waiting] = []
        size, limit = 0, self._limit()
        while self._waiting and len(batch) < _MAX_BATCH:
            operation, _, done, slot = self._waiting[0]
            size += _OPERATION + len(operation.key.encode()) + len(operation.packed or b"")
            if operation.fence:
                size += len(operation.fence[0].encode())
            if size > limit and batch:
                break
            waiting = self._waiting.popleft()
            if done.done():
                slot.pop(done, None)
            else:
                batch.append(waiting)
        return batch


def _time_out(done: Recipient) -> None:
    if not done.done():
        done.set_result(LATE)
