"""The input events and output effects of `clusterkit.core.actors.supervision.machine`.

A child is identified by its key: its name, or a number if it has none. Each start of a child is a numbered *run*,
and events from earlier runs are ignored.
"""

from dataclasses import dataclass, field
from math import isfinite
from typing import Any, Literal, get_args

from clusterkit.errors import ConfigError

Key = str | int
Strategy = Literal["one_for_one", "one_for_all", "rest_for_one"]
Restart = Literal["permanent", "transient", "temporary"]
AutoShutdown = Literal["never", "any_significant", "all_significant"]
Cause = Literal["intensity", "significant", "requested"]
Outcome = Literal["ok", "failed", "closing", "not_found", "running", "restarting", "already_started", "already_present"]


def _check_word(what: str, word: object, allowed: Any) -> None:
    if word not in get_args(allowed):
        raise ConfigError(f"{what} is {word!r}: it must be one of {', '.join(get_args(allowed))}")


@dataclass(frozen=True, slots=True)
class Policy:
    """How a supervisor restarts its children. It exits after more than ``intensity`` restarts in ``period`` seconds.

    >>> Policy(strategy="one_for_many")
    Traceback (most recent call last):
    clusterkit.errors.ConfigError: strategy is 'one_for_many': it must be one of one_for_one, one_for_all, rest_for_one
    """

    strategy: Strategy = "one_for_one"
    intensity: int = 1
    period: float = 5.0
    auto_shutdown: AutoShutdown = "never"

    def __post_init__(self) -> None:
        _check_word("strategy", self.strategy, Strategy)
        _check_word("auto_shutdown", self.auto_shutdown, AutoShutdown)
        if type(self.intensity) is not int or self.intensity < 0:
            raise ConfigError(f"intensity is {self.intensity!r}: it must be a whole number of restarts, 0 or more")
        if type(self.period) not in (int, float) or not isfinite(self.period) or self.period <= 0:
            raise ConfigError(f"period is {self.period!r}: it must be a positive number of seconds")


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """When a child is restarted, and whether its exit may shut down the supervisor."""

    key: Key
    restart: Restart = "permanent"
    significant: bool = False
    what: Any = field(default=None, compare=False, repr=False)
    """The `Child` to start; not used for decisions."""

    backoff: tuple[float, float] | None = None
    """The first and the longest delay before a restart, in seconds."""

    def __post_init__(self) -> None:
        _check_word(f"restart of child {self.key!r}", self.restart, Restart)
        if self.significant and self.restart == "permanent":
            raise ConfigError(
                f"child {self.key!r} is permanent: only a transient or temporary child can be significant"
            )

    def restarts_after(self, reason: str) -> bool:
        """Return whether the child is restarted when it exits for this reason."""
        return self.restart == "permanent" or (self.restart == "transient" and reason not in ("normal", "shutdown"))


# -- events


@dataclass(frozen=True, slots=True)
class Begun:
    """The supervisor is starting and must start its initial children."""


@dataclass(frozen=True, slots=True)
class ChildStarted:
    """A child has started."""

    key: Key
    run: int


@dataclass(frozen=True, slots=True)
class ChildEnded:
    """A child has exited: by itself, because it was stopped, or because its start failed."""

    key: Key
    run: int
    reason: str
    is_counted: bool = True  # whether a restart counts towards the intensity


@dataclass(frozen=True, slots=True)
class RetryDue:
    """It is time to retry a failed restart, or to make a delayed restart. Follows `TryAgain` and `BackOff`."""

    key: Key
    run: int


@dataclass(frozen=True, slots=True)
class StartRequested:
    """Start another child."""

    request: int
    spec: ChildSpec


@dataclass(frozen=True, slots=True)
class StopRequested:
    """Stop a child. It stays on the list unless it is temporary."""

    request: int
    key: Key


@dataclass(frozen=True, slots=True)
class RestartRequested:
    """Start a child that is stopped."""

    request: int
    key: Key


@dataclass(frozen=True, slots=True)
class DeleteRequested:
    """Remove a stopped child from the list."""

    request: int
    key: Key


@dataclass(frozen=True, slots=True)
class ShutdownRequested:
    """Stop the supervisor."""


ChildRequest = StartRequested | StopRequested | RestartRequested | DeleteRequested
Event = Begun | ChildStarted | ChildEnded | RetryDue | ChildRequest | ShutdownRequested


# -- effects


@dataclass(frozen=True, slots=True)
class StartChild:
    """Start a child. `ChildStarted` or `ChildEnded` follows."""

    key: Key
    run: int


@dataclass(frozen=True, slots=True)
class StopChild:
    """Stop a child with "shutdown", and cancel it if that takes too long. `ChildEnded` follows."""

    key: Key
    run: int


@dataclass(frozen=True, slots=True)
class Release:
    """Notify monitors that a run has exited. Its successor has the name by now, or there will be no successor.

    With ``is_delayed``, the successor starts after a delay, for which monitors do not wait.
    """

    key: Key
    run: int
    is_delayed: bool = field(default=False, repr=False)


@dataclass(frozen=True, slots=True)
class ReportRestart:
    """Report that a child is restarted, for the ``restarts``-th time within the period."""

    key: Key
    reason: str
    restarts: int


@dataclass(frozen=True, slots=True)
class TryAgain:
    """A restart failed: send `RetryDue` after the events that are queued now."""

    key: Key
    run: int


@dataclass(frozen=True, slots=True)
class BackOff:
    """Report that a child will be restarted in ``delay`` seconds, and send `RetryDue` then."""

    key: Key
    run: int
    reason: str
    delay: float


@dataclass(frozen=True, slots=True)
class Answer:
    """Answer a request."""

    request: int
    outcome: Outcome


@dataclass(frozen=True, slots=True)
class FinishInit:
    """Report that all children are running, or that ``failed`` could not be started and the others are stopped."""

    failed: Key | None = None


@dataclass(frozen=True, slots=True)
class EndSupervisor:
    """Exit the supervisor with "shutdown". Its children have stopped."""

    cause: Cause


Effect = StartChild | StopChild | Release | ReportRestart | TryAgain | BackOff | Answer | FinishInit | EndSupervisor
