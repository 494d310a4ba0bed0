"""Telemetry: named events of a node, each with measurements (numbers) and metadata (strings or None).

This is modelled on Erlang's telemetry. Attached functions are called immediately, on the event loop, in the order in
which they were attached. A function that fails is logged and detached, so that it does not fail on every message.

An event with no function attached costs one lookup. All functions get the same two mapping objects, so a function may
keep them but must not change them. docs/reference/metrics.md explains each event.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from clusterkit.base.foreign_errors import printable
from clusterkit.core.kernel.failed_calls import FailedCalls
from clusterkit.errors import UsageError
from clusterkit.runtime.callbacks import Callbacks, CallbackTasks

logger = logging.getLogger("clusterkit.telemetry")

Listener = Callable[[str, Mapping[str, float], Mapping[str, Any]], object]
CallTimer = Callable[[str, str, float, str], object]
"""Takes the actor's class name, the handler, its duration in seconds and its outcome, as in `CALL_STOP`."""


class Shape(NamedTuple):
    """The keys that an event's two mappings always have. The events of a job that runs a Django task add ``task``."""

    measurements: tuple[str, ...]
    metadata: tuple[str, ...]


CALL_START: Final = "clusterkit.call.start"
CALL_STOP: Final = "clusterkit.call.stop"
JOB_START: Final = "clusterkit.job.start"
JOB_STOP: Final = "clusterkit.job.stop"
MAILBOX_FULL: Final = "clusterkit.mailbox.full"
DEAD_LETTER: Final = "clusterkit.dead_letter"
REFUSED: Final = "clusterkit.refused"
LOOP_LAG: Final = "clusterkit.loop.lag"
ACTOR_RESTART: Final = "clusterkit.actor.restart"
ACTOR_STOP: Final = "clusterkit.actor.stop"
LINK_UP: Final = "clusterkit.link.up"
LINK_DOWN: Final = "clusterkit.link.down"

EVENTS: Final[Mapping[str, Shape]] = {
    CALL_START: Shape(("depth",), ("server", "kind", "method", "handler", "caller", "node")),
    CALL_STOP: Shape(("seconds",), ("server", "kind", "method", "handler", "caller", "node", "outcome", "error")),
    JOB_START: Shape(("attempt", "waited"), ("job", "id")),
    JOB_STOP: Shape(("attempt", "seconds"), ("job", "id", "outcome", "error", "reason")),
    MAILBOX_FULL: Shape(("depth",), ("server", "overflow", "sender")),
    DEAD_LETTER: Shape(("count",), ("target", "node", "reason", "executed", "code")),
    REFUSED: Shape(("count",), ("node", "server", "reason")),
    LOOP_LAG: Shape(("seconds",), ("handler", "server", "task", "cause", "stack")),
    ACTOR_RESTART: Shape(("restarts",), ("supervisor", "child", "reason")),
    ACTOR_STOP: Shape(("seconds",), ("server", "reason")),
    LINK_UP: Shape((), ("peer",)),
    LINK_DOWN: Shape(("lost",), ("peer", "why")),
}


class Telemetry:
    """The telemetry of one node: attach functions to its events.

    >>> telemetry = Telemetry()
    >>> detach = telemetry.attach("clusterkit.link.up", lambda event, took, meta: print(event, meta["peer"]))
    >>> telemetry.tell("clusterkit.link.up", {}, {"peer": "b"})
    clusterkit.link.up b
    >>> detach()
    >>> telemetry.wants("clusterkit.link.up")
    False
    """

    def __init__(self) -> None:
        self.calls = False
        """Whether any listener or timer observes calls. Every call reads this attribute."""
        self.failed_calls = 0
        """The number of calls to the program's own actors that ended in an exception of the handler."""
        self.call_failures = FailedCalls()
        """The failures that callers on this node have seen, wherever the actor runs."""
        self.sampler: CallTimer | None = None
        """Like `timer`, but gets the actor's name, and only the calls that started while calls were observed."""
        self._is_sampling = False
        self._timer: CallTimer | None = None
        self.callbacks: Callbacks[str] = Callbacks(CallbackTasks())

    def __repr__(self) -> str:
        return f"<Telemetry {', '.join(sorted(self.callbacks)) or 'without listeners'}>"

    def attach(self, event: str, fn: Listener) -> Callable[[], None]:
        """Call ``fn(event, measurements, metadata)`` for every such event, and return a function that detaches it.

        ``fn`` may be an ``async def``, in which case its calls are awaited one at a time. Raises `UsageError` if the
        event is unknown or ``fn`` is not callable.
        """
        if event not in EVENTS:
            raise UsageError(f"unknown event {event!r}; the events are {', '.join(EVENTS)}")

        def detach() -> None:
            remove()
            self._set_calls()

        def failed(error: BaseException) -> None:
            detach()
            text = "%r failed while handling %s, and is detached from that event"
            logger.error(text, fn, event, exc_info=printable(error))

        remove = self.callbacks.add(event, fn, failed)
        self._set_calls()
        return detach

    @property
    def timer(self) -> CallTimer | None:
        """The function that gets each call's duration, for metrics. An event would cost three times as much."""
        return self._timer

    @timer.setter
    def timer(self, timer: CallTimer) -> None:
        self._timer = timer
        self._set_calls()

    def set_sampling(self, *, enabled: bool) -> None:
        """Observe the calls that start from now on for the `sampler`, or stop doing so."""
        self._is_sampling = enabled
        self._set_calls()

    def wants(self, event: str) -> bool:
        """Return whether a function is attached to an event, so that callers can skip building its mappings."""
        return event in self.callbacks

    def tell(self, event: str, measurements: Mapping[str, float], metadata: Mapping[str, Any]) -> None:
        """Call all functions that are attached to an event."""
        if event in self.callbacks:
            self.callbacks.put(event, event, measurements, metadata)
            self.callbacks.run()

    def _set_calls(self) -> None:
        is_timed = self._is_sampling or self._timer is not None
        self.calls = is_timed or CALL_START in self.callbacks or CALL_STOP in self.callbacks
