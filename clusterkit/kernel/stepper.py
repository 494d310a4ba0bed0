"""Drive a state machine that does no I/O: events go in one at a time, effects are carried out, a timer follows.

Machines take time as an argument and return effects as values, so tests run them without a loop. At
work they need the same three things: the clock, a queue for events that an effect causes, and a
timer for the machine's next deadline.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Generic, Protocol, TypeVar

from clusterkit.runtime import now

Event = TypeVar("Event")
Effect = TypeVar("Effect")
Event_contra = TypeVar("Event_contra", contravariant=True)
Effect_co = TypeVar("Effect_co", covariant=True)


class StateMachine(Protocol[Event_contra, Effect_co]):
    """A state machine without I/O."""

    def step(self, event: Event_contra, now: float) -> Iterable[Effect_co]:
        """Take an event, and return what is to be done."""
        ...


class Stepper(Generic[Event, Effect]):
    """Steps one machine. An event that an effect causes is taken after all effects of the current one.

    ``next_deadline`` returns when to call ``on_deadline``, or None; a machine without deadlines needs neither.
    """

    def __init__(
        self,
        machine: StateMachine[Event, Effect],
        carry_out: Callable[[Effect], object],
        *,
        next_deadline: Callable[[], float | None] = lambda: None,
        on_deadline: Callable[[], object] = lambda: None,
    ) -> None:
        self.is_closed = False
        self._machine = machine
        self._carry_out = carry_out
        self._next_deadline = next_deadline
        self._on_deadline = on_deadline
        self._events: deque[Event] = deque()
        self._is_stepping = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0  # the handle of some loops does not say

    def step(self, event: Event) -> None:
        """Take an event; raises what the machine raises."""
        self._events.append(event)
        if self._is_stepping:
            return
        self._is_stepping = True
        try:
            while self._events and not self.is_closed:
                for effect in self._machine.step(self._events.popleft(), now()):
                    self._carry_out(effect)
        finally:
            self._is_stepping = False
        self._arm()

    def close(self) -> None:
        """Take no more events, and cancel the timer."""
        self.is_closed = True
        self._events.clear()
        self._arm()

    def _arm(self) -> None:
        at = None if self.is_closed else self._next_deadline()
        if self._timer is not None:
            if at == self._timer_at:
                return
            self._timer.cancel()
            self._timer = None
        if at is not None:
            self._timer, self._timer_at = asyncio.get_running_loop().call_at(at, self._ring), at

    def _ring(self) -> None:
        self._timer = None
        self._on_deadline()
