"""`Child` describes how a supervisor starts and restarts an actor. `ChildInfo` reports a child's current state."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import Any, Generic, TypeVar

from clusterkit.base.added_fields import with_added_fields
from clusterkit.base.checks import Duration, OptionalSeconds, check_seconds, convert_timedeltas, optional_seconds
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import check_actor_name
from clusterkit.core.actors.ref import Ref
from clusterkit.core.actors.supervision.events import ChildSpec, Key, Restart
from clusterkit.errors import ConfigError

A_co = TypeVar("A_co", bound=GenServer, covariant=True)
_LONGEST = 1_000_000_000  # seconds; 31 years


@dataclass(frozen=True, slots=True)
class Child(Generic[A_co]):
    """An actor that a supervisor runs.

    - ``factory``: a class, or a function without arguments, that creates a new actor object for each start.
    - ``name``: the actor's name on its node. An actor without a name can only be reached through its `Ref`.
    - ``restart``: always ("permanent"), unless it exits with "normal" or "shutdown" ("transient"), or never
      ("temporary"). The supervisor forgets a temporary child when it exits, and lists any other child until
      `Supervisor.delete_child`.
    - ``shutdown``: the seconds that the actor has to finish its messages and stop; 0 cancels it immediately. None
      means 5 seconds or, if the child is a supervisor, as long as its own children may take. It cannot be infinite.
    - ``significant``: whether its final exit may stop the supervisor. It requires a `Supervisor.auto_shutdown` other
      than "never", and a child that is not permanent.
    - ``backoff``: the first and the longest delay before a restart, in seconds, such as ``(0.1, 30)``. None restarts
      immediately. The delay doubles with each failure, less a random part of up to half. It returns to the first delay
      after the child has run for as long as the longest delay. These restarts do not count towards
      `Supervisor.intensity`. Monitors are notified before the delay, and the children that the strategy restarts with
      this child wait too.

    >>> Child(GenServer, name="worker", restart="transient").restart
    'transient'
    >>> Child(GenServer, restart="seldom")
    Traceback (most recent call last):
    clusterkit.errors.ConfigError: restart of child 'GenServer' is 'seldom': it must be one of permanent, transient, temporary
    """

    factory: Callable[[], A_co]
    _: KW_ONLY
    name: str | None = None
    restart: Restart = "permanent"
    shutdown: OptionalSeconds = optional_seconds(None)  # noqa: RUF009 - returns None
    significant: bool = False
    backoff: tuple[Duration, Duration] | None = None

    def __post_init__(self) -> None:
        if not callable(self.factory):
            raise ConfigError(f"the factory of a child must be a class or a function, not {self.factory!r}")
        if self.name is not None:
            check_actor_name(self.name)
        convert_timedeltas(self, "shutdown")
        if self.shutdown is not None and not (type(self.shutdown) in (int, float) and 0 <= self.shutdown < _LONGEST):
            raise ConfigError(f"shutdown of child {self.shown!r} is {self.shutdown!r}: it must be a number of seconds")
        if self.backoff is not None:
            object.__setattr__(self, "backoff", self._delays())
        ChildSpec(self.shown, self.restart, self.significant)  # validates the remaining fields

    def _delays(self) -> tuple[float, float] | None:
        """Return `backoff` in seconds. Raises `ConfigError`."""
        if self.backoff is None:
            return None
        what = f"backoff of child {self.shown!r}"
        if isinstance(self.backoff, (tuple, list)) and len(self.backoff) == 2:
            first, longest = (check_seconds(what, delay) for delay in self.backoff)
            if first <= longest:
                return first, longest
        raise ConfigError(f"{what} is {self.backoff!r}: it must be the first and the longest delay, such as (0.1, 30)")

    @property
    def shown(self) -> str:
        """The child's name for logs and errors: its `name`, or the name of its factory."""
        made_by = self.factory.func if isinstance(self.factory, partial) else self.factory
        return self.name or str(getattr(made_by, "__name__", type(made_by).__name__))

    def spec(self, key: Key) -> ChildSpec:
        """Return the description of the child that `Supervision` works with."""
        return ChildSpec(key, self.restart, self.significant, self, self._delays())


@with_added_fields
@dataclass(frozen=True, slots=True)
class ChildInfo:
    """The state of a child when `Supervisor.which_children` was called."""

    name: str | None
    ref: Ref[Any] | None
    """A reference to the running actor, or None."""

    state: str
    """The state as a string.

    One of "running", "starting", "stopping", "stopped", "restarting" (it waits for its backoff or a sibling's, or a
    failed restart will be retried) or "ended" (the child has exited, and the supervisor has not reacted yet).
    """

    restart: Restart
    significant: bool
    restart_in: float | None = field(default=None, kw_only=True)
    """The seconds until the next attempt to start it, while it waits for a backoff. Otherwise None."""
