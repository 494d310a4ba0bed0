"""The options of ``node.actors``, which are validated when it is called."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, get_args

from clusterkit.base.checks import Seconds, check_count, check_seconds, convert_timedeltas
from clusterkit.errors import ConfigError

Save = Literal["before", "after", "never"]
_DURATIONS = ("idle_timeout", "alarm_backoff", "init_timeout", "terminate_timeout", "move_timeout")


@dataclass(frozen=True, slots=True)
class ActorOptions:
    """How one member runs the actors of one class. `services.keyed.classes.ActorClasses` explains each field.

    >>> ActorOptions(save="after").idle_timeout
    120.0
    """

    hold: bool = True
    save: Save = "before"
    idle_timeout: Seconds = Seconds(120.0)  # noqa: RUF009 - a float
    max_actors: int = 100_000
    max_memory: int | None = None
    factory: Callable[[], Any] | None = None
    alarm_attempts: int | None = None
    alarm_backoff: Seconds = Seconds(1.0)  # noqa: RUF009 - a float
    max_overdue: int = 50
    init_timeout: Seconds = Seconds(300.0)  # noqa: RUF009 - a float
    terminate_timeout: Seconds = Seconds(300.0)  # noqa: RUF009 - a float
    move_timeout: Seconds = Seconds(2.0)  # noqa: RUF009 - a float

    def __post_init__(self) -> None:
        convert_timedeltas(self, *_DURATIONS)
        self._require("hold", type(self.hold) is bool, "True or False")
        self._require("save", self.save in get_args(Save), '"before", "after" or "never"')
        self._require("factory", self.factory is None or callable(self.factory), "a function that creates an actor")
        for name in _DURATIONS:
            check_seconds(name, getattr(self, name), allow_zero=name == "move_timeout")
        check_count("max_actors", self.max_actors)
        check_count("max_overdue", self.max_overdue)
        for name in ("alarm_attempts", "max_memory"):
            if getattr(self, name) is not None:
                check_count(name, getattr(self, name))

    def _require(self, name: str, is_valid: bool, wanted: str) -> None:
        if not is_valid:
            raise ConfigError(f"{name} is {getattr(self, name)!r:.80}: it must be {wanted}")
