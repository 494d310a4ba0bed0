"""Checks of the durations, counts, tokens and other arguments that users pass. Each raises `ConfigError`.

The checks of durations return seconds, so the rest of the package never sees a `timedelta`.
"""

from datetime import timedelta
from math import inf
from numbers import Real
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from clusterkit.errors import ConfigError

Duration: TypeAlias = float | timedelta
"""A length of time, as a number of seconds or a `timedelta`. Every argument that takes seconds has this type."""

if TYPE_CHECKING:

    class Seconds:
        """The type of a dataclass field that is given as a `Duration` and read as seconds: ``Seconds(5.0)``."""

        def __init__(self, default: float) -> None: ...
        def __get__(self, instance: object, owner: object) -> float: ...
        def __set__(self, instance: object, value: Duration) -> None: ...

    class OptionalSeconds:
        """Like `Seconds`, for a field that may be None: ``optional_seconds(None)``."""

        def __get__(self, instance: object, owner: object) -> float | None: ...
        def __set__(self, instance: object, value: Duration | None) -> None: ...

else:  # only type checkers see descriptors; `convert_timedeltas` does their work once, so reading a field costs nothing
    Seconds, OptionalSeconds = float, float | None


def optional_seconds(default: float | None) -> OptionalSeconds:
    """Return the default of an `OptionalSeconds` field."""
    return cast("OptionalSeconds", default)


def convert_timedeltas(instance: Any, *names: str) -> None:
    """Replace each timedelta in these fields of a frozen dataclass with its seconds."""
    for name in names:
        if isinstance(value := getattr(instance, name), timedelta):
            object.__setattr__(instance, name, value.total_seconds())


def to_seconds(name: str, value: Duration) -> float:
    """Return any duration in seconds, also a negative or infinite one."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not isinstance(value, (int, float, Real)):
        raise ConfigError(f"{name} is {value!r:.80}: it must be a number of seconds or a timedelta")
    return value


def check_seconds(name: str, value: Duration, *, allow_zero: bool = False, allow_infinite: bool = False) -> float:
    """Return a duration in seconds if it is positive and finite."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if is_number and (0 < value < inf or (allow_zero and value == 0) or (allow_infinite and value == inf)):
        return value
    wanted = "0 or a positive" if allow_zero else "a positive"
    raise ConfigError(f"{name} is {value!r:.80}: it must be {wanted} number of seconds")


def check_count(name: str, value: int) -> int:
    """Return a count if it is an int of at least 1."""
    if type(value) is not int or value < 1:
        raise ConfigError(f"{name} is {value!r}: it must be a positive int")
    return value


def check_retry(retry: int, name: str = "retry") -> int:
    """Return a number of retries if it is an int of at least 0."""
    if isinstance(retry, bool) or not isinstance(retry, int) or retry < 0:
        raise ConfigError(f"{name} is {retry!r}: it must be an int of at least 0")
    return retry


def check_type(name: str, value: object, kind: Any, wanted: str) -> None:
    """Check that an argument is an instance of ``kind``, so that a mistake fails early and with the argument's name."""
    if not isinstance(value, kind):
        raise ConfigError(f"{name} is of type {type(value).__name__}: it must be {wanted}")  # it may hold a secret


def check_token(token: str) -> str:
    """Return a bearer token that can protect requests over HTTP. Raises `ConfigError`, without quoting the token."""
    if not isinstance(token, str) or not 16 <= len(token) <= 1_024 or not all("!" <= char <= "~" for char in token):
        raise ConfigError("a token must have 16 to 1,024 printable ASCII characters, without spaces")
    return token
