"""The time for which the handlers of a child process may keep its event loop from the sockets.

A child's handlers may compute on the loop. All that are ready would run in one iteration of the loop, so a backlog of
short handlers would be one long stall. The child would send its parent no pulse, read no answer of the store, and
answer no pool that asks about a queued call.

Rules:

- All handlers of the child share one budget. When it is used up, they wait in a line, and start in its order.
- The loop then *rests*: it runs without starting a handler, for 1 % of the time for which it was blocked.
- An actor that was idle skips the line if calls fill its mailbox, because it may be fast enough to refuse none.
- A large message moves only while the loop runs. So meanwhile the loop rests after each block, and for as long.
- Only time in which the loop is blocked counts, and not the time for which a handler awaits. A timer measures that:
  it is late by as much. So a handler pays only for one look at the clock.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from math import inf

from clusterkit.core.kernel.mailbox import Arrival, Inbox
from clusterkit.runtime import is_simulated, machine_time, now
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.runtime.waiter import resume

# All in seconds, apart from the share.
_TICK = 0.01  # from the first handler to the timer
# For how long the loop may be blocked between two rests. With less, a rest would interrupt an actor that keeps up with
# a burst of calls, and its mailbox would overflow.
_LIMIT = 0.25
_JITTER = 0.002  # by which the timer of an idle loop may be late
_REST_SHARE, _LONGEST_REST = 0.01, 0.25
_POLL = 0.001  # between two checks whether a large message still moves


class HandlerBudget:
    """The budget of one child. ``is_transferring`` returns whether a large message is moving."""

    def __init__(self, is_transferring: Callable[[], bool]) -> None:
        self.clock = now if is_simulated() else machine_time
        self.line: deque[Arrival] = deque()
        self._is_transferring = is_transferring
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()  # for the timer, which must not keep a handler's variables
        self.timer = ResettableTimer(self._loop)  # the kernel cancels it when it closes
        self._ends = -inf  # until when handlers may start; in the past while the loop rests, or the timer is not set
        self._blocked = 0.0  # seconds since the last rest
        self._skips_end = inf  # until when the actors that skip the line may start handlers

    def is_used_up(self) -> bool:
        """Return whether a handler must `wait` before it starts."""
        if self.clock() <= self._ends:
            return False
        if self.timer.is_set:
            return True
        self._renew()
        return False

    def wait(self, idle: Inbox | None = None) -> Arrival:
        """Join the line. Await the result immediately: it returns when the handler may start.

        ``idle`` is the actor's mailbox if the actor has kept up with its messages so far.
        """
        self.line.append(place := Arrival(self._loop))
        if idle is not None:
            idle.skip_line = partial(self._skip_line, place)
        return place

    def _renew(self) -> None:
        """Begin to measure, and start the waiting handlers until the budget is used up."""
        due = self.clock() + _TICK
        self._ends, self._skips_end = due + _LIMIT - self._blocked, inf
        self.timer.call_later(_TICK, self._measure, due, context=self._context)
        while self.line and self.clock() <= self._ends:
            self._start(self.line.popleft())

    def _skip_line(self, place: Arrival) -> None:
        """Start one actor now. All that skip the line during a rest share one further budget."""
        self._skips_end = min(self._skips_end, self.clock() + _LIMIT)
        if self.clock() < self._skips_end:
            ends, self._ends = self._ends, self._skips_end
            self._start(place)
            self._ends = ends

    def _start(self, place: Arrival) -> None:
        if not place.is_done:  # otherwise it has skipped the line, or its task was cancelled
            place.is_done = True
            resume(self._loop, [place])

    def _measure(self, due: float) -> None:
        time = self.clock()
        self._ends, blocked = -inf, time - due
        if blocked > _JITTER:
            self._blocked += blocked

        # Short blocks add up too. Without any rest, the loop would keep reading its sockets in the same order,
        # and the caller on the first socket could get twice the turns of the others.
        if self.line or self._blocked > _LIMIT or (blocked > _TICK and self._is_transferring()):
            rest, self._blocked = min(self._blocked * _REST_SHARE, _LONGEST_REST), 0.0
            self.timer.call_later(rest, self._end_rest, time + blocked, context=self._context)

    def _end_rest(self, latest_end: float) -> None:
        if self.clock() < latest_end and self._is_transferring():
            self.timer.call_later(_POLL, self._end_rest, latest_end, context=self._context)
        else:
            self._renew()
