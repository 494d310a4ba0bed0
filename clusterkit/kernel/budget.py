"""The time for which the handlers of a child process may keep its event loop from the sockets.

A child's handlers may compute on the loop. All that are ready would run in one iteration of the loop, so a backlog of
short handlers would be one long stall. The child would send its parent no pulse, read no answer of the store, and
answer no pool that asks about a queued call.

Rules:

- All handlers of the child share one budget. When it is used up, they wait in a line, and start in its order.
- The loop then *rests*: it runs without starting a handler, for 1 % of the time for which it was blocked.
- While a large message moves, the rest lasts as long as the loop was blocked, because the message moves only then.
- Only time in which the loop is blocked counts, and not the time for which a handler awaits. A timer measures that:
  it is late by as much. So a handler pays only for one look at the clock.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from math import inf

from clusterkit.kernel.mailbox import Arrival
from clusterkit.runtime import is_simulated, machine_time, now
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.runtime.waiter import resume

# All in seconds, apart from the share.
_TICK = 0.01  # from the first handler to the timer
_LIMIT = 0.02  # by which the timer may be late
_REST_SHARE, _LONGEST_REST = 0.01, 0.25
_SHORTEST_SLEEP = 0.001  # of an event loop, which would round a shorter one up


class HandlerBudget:
    """The budget of one child. ``is_transferring`` returns whether a large message is moving."""

    def __init__(self, is_transferring: Callable[[], bool]) -> None:
        self.clock = now if is_simulated() else machine_time
        self.line: deque[Arrival] = deque()
        self._is_transferring = is_transferring
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()  # for the timer, which must not keep a handler's variables
        self._timer = ResettableTimer(self._loop)
        self._ends = -inf  # until when handlers may start; in the past while the loop rests, or the timer is not set

    def is_used_up(self) -> bool:
        """Return whether a handler must `wait` before it starts."""
        if self.clock() <= self._ends:
            return False
        if self._timer.is_set:
            return True
        self._renew()
        return False

    def wait(self) -> Arrival:
        """Join the line. Await the result at once: it returns when the handler may start."""
        self.line.append(place := Arrival(self._loop))
        return place

    def close(self) -> None:
        """Stop the timer. All actors have ended."""
        self._timer.cancel()
        self._ends = inf

    def _renew(self) -> None:
        """Begin a new budget, and start the waiting handlers until it is used up."""
        due = self.clock() + _TICK
        self._ends = due + _LIMIT
        self._timer.call_later(_TICK, self._measure, due, context=self._context)
        while self.line and self.clock() <= self._ends:
            if not (place := self.line.popleft()).is_done:  # otherwise its task was cancelled
                place.is_done = True
                resume(self._loop, [place])

    def _measure(self, due: float) -> None:
        time = self.clock()
        self._ends, blocked = -inf, time - due
        if self.line or blocked > _LIMIT:
            self._rest(time + min(blocked * _REST_SHARE, _LONGEST_REST), time + blocked)

    def _rest(self, earliest_end: float, latest_end: float) -> None:
        time = self.clock()
        if time < earliest_end:
            # The loop spins through a rest that is too short to sleep. Virtual time passes only in a sleep.
            delay = earliest_end - time
            if delay < _SHORTEST_SLEEP:
                delay = _SHORTEST_SLEEP if is_simulated() else 0.0
        elif time < latest_end and self._is_transferring():
            delay = _SHORTEST_SLEEP
        else:
            self._renew()
            return
        self._timer.call_later(delay, self._rest, earliest_end, latest_end, context=self._context)
