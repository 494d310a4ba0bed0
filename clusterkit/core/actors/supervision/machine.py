"""A supervisor's decisions, without I/O: which children to start, restart and stop. Modelled on Erlang/OTP.

Children start in order and stop in reverse. When a child fails, it is restarted alone (`one_for_one`), with all
others (`one_for_all`), or with the children started after it (`rest_for_one`). After too many restarts the supervisor
stops all children and exits, which leaves the decision to its own supervisor.

Rules:

- Events are handled one at a time. While children start or stop, all events except `ShutdownRequested` are queued.
- A *permanent* child is always restarted. A *transient* child is restarted unless it exited with "normal" or
  "shutdown". A *temporary* child is never restarted, and is removed from the list when it exits.
- A failed restart counts as one more restart, and is retried.
- A child with a *backoff* is restarted after a delay, and that does not count as a restart. The children that restart
  with it wait too. Its exit is reported immediately, and other events are handled meanwhile.
- Children that are stopped because of another child are restarted with it, even if they had already exited
  permanently. Temporary children are the exception.
- The exit of a run is reported (`Release`) once its successor has the name, or when there will be no successor.
- When a *significant* child exits by itself and is not restarted, ``auto_shutdown`` decides whether the supervisor
  exits. Children that the supervisor stops do not count.

The caller must limit how long a start or a stop takes.

Reference: supervisor(3) of Erlang/OTP 25. tests/unit/actors/supervision_table.py runs against both this module and OTP.
Unlike in OTP, the supervisor learns of a child's exit through a callback. With a message in its mailbox, the child's
name would refer to no process until the message was handled.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from clusterkit.base.backoff import Backoff
from clusterkit.base.rng import Rng
from clusterkit.core.actors.supervision.events import (
    Answer,
    BackOff,
    Begun,
    Cause,
    ChildEnded,
    ChildRequest,
    ChildSpec,
    ChildStarted,
    DeleteRequested,
    Effect,
    EndSupervisor,
    Event,
    FinishInit,
    Key,
    Outcome,
    Policy,
    Release,
    ReportRestart,
    RestartRequested,
    RetryDue,
    ShutdownRequested,
    StartChild,
    StartRequested,
    StopChild,
    StopRequested,
    TryAgain,
)
from clusterkit.errors import ConfigError


class ChildState(Enum):
    """The state of a child. Events from any run but its latest are ignored."""

    STOPPED = auto()  # it has no run; only now may a request restart or delete it
    STARTING = auto()  # after `StartChild`, until `ChildStarted` or `ChildEnded`
    RUNNING = auto()  # until it exits or is stopped
    STOPPING = auto()  # after `StopChild`, until `ChildEnded`
    ENDED = auto()  # it has exited, and the supervisor has not reacted yet
    RESTARTING = auto()  # it will be started after a failed start or a delay


_ALIVE = (ChildState.STARTING, ChildState.RUNNING, ChildState.STOPPING)
_UNDER_WAY = (ChildState.STARTING, ChildState.STOPPING)


class _Delay(NamedTuple):
    """The delay of a restart: the event that ends it, and when that is due."""

    ends_with: RetryDue
    due_at: float


class _Child:
    """A child on the list. ``held`` is the run whose exit has not been reported yet."""

    __slots__ = ("backoff", "delay", "held", "reason", "run", "running_since", "spec", "state")

    def __init__(self, spec: ChildSpec) -> None:
        self.spec = spec
        self.state = ChildState.STOPPED
        self.run = 0  # the number of its latest run; 0 before the first
        self.held: int | None = None
        self.reason = ""  # why it last exited
        self.backoff = Backoff(*spec.backoff) if spec.backoff is not None else None
        self.delay: _Delay | None = None  # the backoff that it waits for, its own or a sibling's; only while RESTARTING
        self.running_since: float | None = None  # None if its last start has not succeeded


_Work = Iterable[_Child]  # yields each child whose start or stop it awaits


class Supervision:
    """The state machine of one supervisor. ``children`` are in start order, and ``rng`` adds jitter to delays.

    It is *idle*, or *working* on one event: a generator that pauses at each child whose start or stop it awaits. Other
    events wait in the backlog meanwhile, except that a shutdown replaces the work. Once it is *closing*, it stops all
    children, starts none, and answers every request with "closing".

    >>> supervision = Supervision(Policy(intensity=1), [ChildSpec("a"), ChildSpec("b")])
    >>> supervision.step(Begun(), now=0.0)
    [StartChild(key='a', run=1)]
    >>> supervision.step(ChildStarted("a", 1), now=0.1)
    [StartChild(key='b', run=2)]
    >>> supervision.step(ChildStarted("b", 2), now=0.2)
    [FinishInit(failed=None)]
    >>> for effect in supervision.step(ChildEnded("a", 1, "boom"), now=0.3):
    ...     print(effect)
    ReportRestart(key='a', reason='boom', restarts=1)
    StartChild(key='a', run=3)
    Release(key='a', run=1)
    >>> supervision.step(ChildStarted("a", 3), now=0.4)
    []
    >>> supervision.step(ChildEnded("b", 2, "boom"), now=0.5)
    [Release(key='b', run=2), StopChild(key='a', run=3)]
    >>> supervision.step(ChildEnded("a", 3, "shutdown"), now=0.6)
    [Release(key='a', run=3), EndSupervisor(cause='intensity')]
    """

    def __init__(self, policy: Policy, children: Iterable[ChildSpec] = (), rng: Rng | None = None) -> None:
        self._policy = policy
        self._rng = rng

        self._children: dict[Key, _Child] = {}  # in start order
        for spec in children:
            self.check(spec)
            if spec.key in self._children:
                raise ConfigError(f"two children have the name {spec.key!r}")
            self._children[spec.key] = _Child(spec)

        self._now = 0.0
        self._runs = 0  # the starts so far, of all children; it numbers the runs
        self._restarts: deque[float] = deque()  # the times of the recent restarts that count towards the intensity

        self._closing = False  # never reset; the backlog is empty from then on
        self._effects: list[Effect] = []  # of the current step; empty between steps
        self._backlog: deque[Event] = deque()
        self._work: Iterator[_Child] | None = None  # None while it is idle
        self._awaited: _Child | None = None  # the work continues when this child is neither STARTING nor STOPPING
        self._request: int | None = None  # the request that the current work has yet to answer

        # The work for each kind of event in the backlog.
        self._works: dict[type[Event], Callable[[Any], _Work]] = {
            Begun: self._begin,
            ChildEnded: self._react,
            RetryDue: self._retry,
            StartRequested: self._start_requested,
            StopRequested: self._stop_requested,
            RestartRequested: self._restart_requested,
            DeleteRequested: self._delete_requested,
        }

    @property
    def states(self) -> dict[Key, ChildState]:
        """The states of the children, in the order in which they start."""
        return {key: child.state for key, child in self._children.items()}

    def spec(self, key: Key) -> ChildSpec | None:
        """Return the `ChildSpec` of the child ``key``, or None if there is no such child."""
        child = self._children.get(key)
        return None if child is None else child.spec

    def restart_at(self, key: Key) -> float | None:
        """Return when a child that waits for a delayed restart will be started, or None."""
        delay = self._children[key].delay
        return None if delay is None else delay.due_at

    def check(self, spec: ChildSpec) -> None:
        """Raise `ConfigError` for a child that this supervisor cannot have."""
        if spec.significant and self._policy.auto_shutdown == "never":
            raise ConfigError(f"child {spec.key!r} is significant, which requires an auto_shutdown other than 'never'")

    def step(self, event: Event, now: float) -> list[Effect]:
        """Handle one event. The caller carries out the effects in order before the next step."""
        self._now = now
        if isinstance(event, ChildStarted):
            self._started(event)
        elif isinstance(event, ShutdownRequested):
            if not self._closing:
                self._work = iter(self._close("requested"))
                self._awaited = None
        elif isinstance(event, ChildEnded):
            self._ended(event)
        elif self._closing:
            self._refuse(event)
        else:
            self._backlog.append(event)
        self._advance()
        effects, self._effects = self._effects, []
        return effects

    def _advance(self) -> None:
        """Handle the current event and then the queued events, until a child's start or stop must be awaited."""
        while self._awaited is None or self._awaited.state not in _UNDER_WAY:
            if self._work is not None:
                self._awaited = next(self._work, None)
                if self._awaited is None:
                    self._work = self._request = None
            elif self._backlog:
                event = self._backlog.popleft()
                self._work = iter(self._works[type(event)](event))
            else:
                return

    # -- children that start and exit

    def _at(self, key: Key, run: int) -> _Child | None:
        child = self._children.get(key)
        return child if child is not None and child.run == run else None

    def _started(self, event: ChildStarted) -> None:
        child = self._at(event.key, event.run)
        if child is not None and child.state is ChildState.STARTING:
            child.state, child.running_since = ChildState.RUNNING, self._now

    def _ended(self, event: ChildEnded) -> None:
        child = self._at(event.key, event.run)
        if child is None or child.state not in _ALIVE:
            return
        child.state = ChildState.ENDED
        child.held = event.run
        child.reason = event.reason
        self._note_healthy_run(child)
        if self._closing:
            self._release(child)
        else:
            self._backlog.append(event)

    def _note_healthy_run(self, child: _Child) -> None:
        """Reset a child's backoff if its run has lasted at least as long as the longest delay."""
        if child.backoff is None or child.spec.backoff is None or child.running_since is None:
            return
        if self._now - child.running_since >= child.spec.backoff[1]:
            child.backoff.reset()

    def _react(self, event: ChildEnded) -> _Work:
        child = self._at(event.key, event.run)
        if child is None or child.state is not ChildState.ENDED:
            return  # handled already: it was awaited, or restarted with others
        if child.spec.restarts_after(event.reason):
            yield from self._restart(child, is_counted=event.is_counted)
            return
        self._retire(child)
        if child.spec.significant and self._is_last():
            yield from self._close("significant")

    def _is_last(self) -> bool:
        """Return whether the supervisor must exit, now that a significant child has exited permanently."""
        return self._policy.auto_shutdown == "any_significant" or not any(
            child.spec.significant and child.state is not ChildState.STOPPED for child in self._children.values()
        )

    def _retry(self, event: RetryDue) -> _Work:
        waiting = [child for child in self._affected_by(event.key) if child.delay and child.delay.ends_with == event]
        if waiting:
            for sibling in waiting:
                sibling.state, sibling.delay = ChildState.STOPPED, None
            return self._start_group(waiting)
        child = self._at(event.key, event.run)
        has_failed = child is not None and child.state is ChildState.RESTARTING and child.delay is None
        return self._restart(child) if child is not None and has_failed else ()

    def _affected_by(self, key: Key) -> Iterable[_Child]:
        """Return the children that may be waiting for the restart of the child ``key``, even if that was deleted."""
        own = [self._children[key]] if key in self._children else []
        return own if self._policy.strategy == "one_for_one" else self._children.values()

    # -- starting and stopping

    def _start(self, child: _Child) -> Generator[_Child, None, bool]:
        self._runs += 1
        child.state, child.run = ChildState.STARTING, self._runs
        child.running_since = None
        self._effects.append(StartChild(child.spec.key, child.run))
        self._release(child)
        yield child
        return child.state is ChildState.RUNNING

    def _stop(self, child: _Child) -> _Work:
        if child.state in (ChildState.STARTING, ChildState.RUNNING):
            child.state = ChildState.STOPPING
            self._effects.append(StopChild(child.spec.key, child.run))
        if child.state is ChildState.STOPPING:
            yield child
        child.state, child.delay = ChildState.STOPPED, None

    def _release(self, child: _Child) -> None:
        if child.held is not None:
            self._effects.append(Release(child.spec.key, child.held, is_delayed=child.delay is not None))
            child.held = None

    def _retire(self, child: _Child) -> None:
        """Record that a child has exited and will not be restarted."""
        child.state = ChildState.STOPPED
        self._release(child)
        if child.spec.restart == "temporary":
            del self._children[child.spec.key]

    def _begin(self, _: Begun) -> _Work:
        children = list(self._children.values())
        for child in children:
            started = yield from self._start(child)
            if not started:
                yield from self._stop_all()
                self._effects.append(FinishInit(child.spec.key))
                return
        self._effects.append(FinishInit())

    def _restart(self, child: _Child, *, is_counted: bool = True) -> _Work:
        if child.backoff is not None:
            yield from self._restart_later(child)
        elif not is_counted or self._may_restart():
            self._effects.append(ReportRestart(child.spec.key, child.reason, len(self._restarts)))
            group = yield from self._stop_group(child)
            yield from self._start_group(group)
        else:
            self._retire(child)
            yield from self._close("intensity")

    def _restart_later(self, child: _Child) -> _Work:
        assert child.backoff is not None
        assert child.spec.backoff is not None
        group = yield from self._stop_group(child)
        seconds = child.backoff.next()
        if self._rng is not None:
            seconds = self._rng.uniform(max(child.spec.backoff[0], seconds / 2), seconds)
        delay = _Delay(RetryDue(child.spec.key, child.run), self._now + seconds)
        self._effects.append(BackOff(child.spec.key, child.run, child.reason, seconds))
        for sibling in group:
            sibling.state, sibling.delay = ChildState.RESTARTING, delay
            self._release(sibling)

    def _stop_group(self, child: _Child) -> Generator[_Child, None, list[_Child]]:
        """Stop the children that restart with a child, and return those that must be started again."""
        group = self._group(child)
        for sibling in reversed(group):
            yield from self._stop(sibling)
            if sibling.spec.restart == "temporary":
                self._retire(sibling)
        return [sibling for sibling in group if sibling.spec.restart != "temporary"]

    def _start_group(self, group: Sequence[_Child]) -> _Work:
        for sibling in group:
            started = yield from self._start(sibling)
            if not started:
                sibling.state = ChildState.RESTARTING
                self._effects.append(TryAgain(sibling.spec.key, sibling.run))
                return

    def _may_restart(self) -> bool:
        restarts = self._restarts
        while restarts and self._now - restarts[0] > self._policy.period:
            restarts.popleft()
        restarts.append(self._now)
        return len(restarts) <= self._policy.intensity

    def _group(self, child: _Child) -> Sequence[_Child]:
        """Return the children that are restarted with a child, in the order in which they start."""
        if self._policy.strategy == "one_for_one":
            return [child]
        children = list(self._children.values())
        return children if self._policy.strategy == "one_for_all" else children[children.index(child) :]

    # -- shutdown

    def _close(self, cause: Cause) -> _Work:
        yield from self._stop_all()
        self._effects.append(EndSupervisor(cause))

    def _stop_all(self) -> _Work:
        self._closing = True
        if self._request is not None:
            self._answer(self._request, "closing")
        for event in self._backlog:
            self._refuse(event)
        self._backlog.clear()
        for child in reversed(list(self._children.values())):
            yield from self._stop(child)
            self._retire(child)

    def _refuse(self, event: Event) -> None:
        if isinstance(event, ChildRequest):
            self._answer(event.request, "closing")

    # -- requests

    def _answer(self, request: int, outcome: Outcome) -> None:
        self._request = None
        self._effects.append(Answer(request, outcome))

    def _start_requested(self, event: StartRequested) -> _Work:
        key = event.spec.key
        present = self._children.get(key)
        if present is not None:
            is_at_rest = present.state in (ChildState.STOPPED, ChildState.RESTARTING)
            self._answer(event.request, "already_present" if is_at_rest else "already_started")
            return
        self._request = event.request
        child = self._children[key] = _Child(event.spec)
        started = yield from self._start(child)
        if not started:
            self._retire(child)
            self._children.pop(key, None)
        self._answer(event.request, "ok" if started else "failed")

    def _stop_requested(self, event: StopRequested) -> _Work:
        child = self._children.get(event.key)
        if child is None:
            self._answer(event.request, "not_found")
            return
        self._request = event.request
        if child.state is ChildState.RESTARTING:
            self._give_up_restart(event.key)
        yield from self._stop(child)
        self._retire(child)
        self._answer(event.request, "ok")

    def _give_up_restart(self, key: Key) -> None:
        """Report the exits of the children that were stopped for a restart that is now abandoned."""
        for child in self._affected_by(key):
            if child.state is ChildState.STOPPED:
                self._release(child)

    def _restart_requested(self, event: RestartRequested) -> _Work:
        child = self._stopped(event)
        if child is None:
            return
        self._request = event.request
        started = yield from self._start(child)
        if not started:
            self._retire(child)
        self._answer(event.request, "ok" if started else "failed")

    def _delete_requested(self, event: DeleteRequested) -> _Work:
        child = self._stopped(event)
        if child is not None:
            self._release(child)
            del self._children[event.key]
            self._answer(event.request, "ok")
        return ()

    def _stopped(self, event: RestartRequested | DeleteRequested) -> _Child | None:
        """Return the stopped child that ``event`` asks to restart or delete.

        If the child does not exist or is not stopped, refuse the request and return None.
        """
        child = self._children.get(event.key)
        if child is not None and child.state is ChildState.STOPPED:
            return child
        outcome: Outcome = "not_found"
        if child is not None:
            outcome = "restarting" if child.state is ChildState.RESTARTING else "running"
        self._answer(event.request, outcome)
        return None
