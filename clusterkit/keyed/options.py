"""The options of ``node.actors``, which are validated when it is called."""

from collections.abc import Callable
from dataclasses import dataclass
from math import isfinite
from typing import Any, Literal, get_args

from clusterkit.errors import ConfigError

Save = Literal["before", "after", "never"]


@dataclass(frozen=True, slots=True)
class ActorOptions:
    """How one member runs the actors of one class. `clusterkit.keyed.classes.ActorClasses` explains each field.

    >>> ActorOptions(save="after").idle_timeout
    120.0
    """

    hold: bool = True
    save: Save = "before"
    idle_timeout: float = 120.0
    max_actors: int = 100_000
    max_memory: int | None = None
    factory: Callable[[], Any] | None = None
    alarm_attempts: int = 10
    alarm_backoff: float = 1.0

    def __post_init__(self) -> None:
        self._require("hold", type(self.hold) is bool, "True or False")
        self._require("save", self.save in get_args(Save), '"before", "after" or "never"')
        self._require("idle_timeout", _is_positive(self.idle_timeout, int, float), "a positive number of seconds")
        self._require("max_actors", _is_positive(self.max_actors, int), "a positive int")
        self._require("max_memory", self.max_memory is None or _is_positive(self.max_memory, int), "a number of bytes")
        self._require("factory", self.factory is None or callable(self.factory), "a function that makes an actor")
        self._require("alarm_attempts", _is_positive(self.alarm_attempts, int), "a positive int")
        self._require("alarm_backoff", _is_positive(self.alarm_backoff, int, float), "a positive number of seconds")

    def _require(self, name: str, is_valid: bool, wanted: str) -> None:
        if not is_valid:
            raise ConfigError(f"{name} is {getattr(self, name)!r:.80}: it must be {wanted}")


def _is_positive(value: float, *kinds: type) -> bool:
    return type(value) in kinds and isfinite(value) and value > 0
