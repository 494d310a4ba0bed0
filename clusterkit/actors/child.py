"""`Child`: how a supervisor starts an actor and when it restarts it. `ChildInfo`: the present state of a child."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from clusterkit.actors.gen_server import GenServer
from clusterkit.actors.handlers import RESERVED
from clusterkit.actors.ref import Ref
from clusterkit.actors.supervision_events import ChildSpec, Key, Restart
from clusterkit.core.identity import check_name
from clusterkit.errors import ConfigError

A_co = TypeVar("A_co", bound=GenServer, covariant=True)
_LONGEST = 1_000_000_000  # seconds; 31 years


@dataclass(frozen=True, slots=True)
class Child(Generic[A_co]):
    """An actor that a supervisor runs.

    ``factory`` makes a new actor for each start: a class, or a function without arguments.

    >>> Child(GenServer, name="worker", restart="transient").restart
    'transient'
    >>> Child(GenServer, restart="seldom")
    Traceback (most recent call last):
    clusterkit.errors.ConfigError: restart of child 'GenServer' is 'seldom': it must be one of permanent, transient, temporary
    """

    factory: Callable[[], A_co]
    _: KW_ONLY
    name: str | None = None
    """The name of the actor on its node. Without a name it is reached by its `Ref` only."""

    restart: Restart = "permanent"
    """When to restart the actor: always ("permanent"), after a failure ("transient"), or never ("temporary")."""

    shutdown: float | None = None
    """Seconds to stop in before the actor is cancelled; 0 cancels it at once. None: 5, and for a supervisor as long as
    its children may take."""

    significant: bool = False
    """Whether the supervisor may end when this child has ended for good: see `Supervisor.auto_shutdown`."""

    def __post_init__(self) -> None:
        if not callable(self.factory):
            raise ConfigError(f"the factory of a child must be a class or a function, not {self.factory!r}")
        if self.name is not None:
            check_name(self.name, "actor name")
            if self.name.startswith(RESERVED):
                raise ConfigError(f"actor name {self.name!r}: names that begin with {RESERVED!r} are reserved")
        if self.shutdown is not None and not (type(self.shutdown) in (int, float) and 0 <= self.shutdown < _LONGEST):
            raise ConfigError(f"shutdown of child {self.shown!r} is {self.shutdown!r}: it must be a number of seconds")
        ChildSpec(self.shown, self.restart, self.significant)  # which checks the rest

    @property
    def shown(self) -> str:
        """The name of the child in messages to people: its own, or that of its factory."""
        made_by = self.factory.func if isinstance(self.factory, partial) else self.factory
        return self.name or str(getattr(made_by, "__name__", type(made_by).__name__))

    def spec(self, key: Key) -> ChildSpec:
        """Return what `Supervision` needs to know of the child."""
        return ChildSpec(key, self.restart, self.significant, self)


@dataclass(frozen=True, slots=True)
class ChildInfo:
    """The state of a child when `Supervisor.which_children` was called."""

    name: str | None
    ref: Ref[Any] | None
    """A reference to the running actor, or None."""

    state: str
    """"running", "starting", "stopping", "stopped", "restarting" (a restart failed, and the next one follows) or "ended"
    (the supervisor will handle that next)."""

    restart: Restart
    significant: bool
