"""Validate the arguments that clients pass to commands.

A client that knows the cookie can send anything. A value of the wrong type is rejected with a one-line error that
shows the value, truncated if it is long.
"""

from typing import Any

from clusterkit.errors import ConfigError

MAX_NAMES = 1_024
"""The maximum number of nodes in one command."""
_SHOWN = 60  # characters of an invalid value to show


def show(value: object) -> str:
    """Format a value for an error, in one line.

    >>> show("x" * 100)
    "'xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx'..."
    """
    if isinstance(value, (str, bytes)):
        return repr(value[:_SHOWN]) + ("..." if len(value) > _SHOWN else "")
    return repr(value) if isinstance(value, int | float | bool | None) else f"a {type(value).__name__}"


def checked_text(value: Any, what: str, limit: int = 512) -> str:
    """Return a str of at most ``limit`` characters; raises `ConfigError`."""
    if not isinstance(value, str):
        raise ConfigError(f"{what} is {show(value)}: it must be a str")
    if len(value) > limit:
        raise ConfigError(f"{what} {show(value)} has {len(value)} characters: the maximum is {limit}")
    return value


def checked_texts(values: Any, what: str, limit: int = MAX_NAMES) -> list[str]:
    """Return ``values`` as a list. Raises `ConfigError` unless it is a list or tuple of at most ``limit`` strs."""
    if not isinstance(values, (list, tuple)):
        raise ConfigError(f"{what} is {show(values)}: it must be a list of strs")
    if len(values) > limit:
        raise ConfigError(f"{what} has {len(values)} entries: the maximum is {limit}")
    return [checked_text(value, what) for value in values]


def checked_flag(value: Any, what: str) -> bool:
    """Return ``value`` if it is True or False, and otherwise raise `ConfigError`."""
    if not isinstance(value, bool):
        raise ConfigError(f"{what} is {show(value)}: it must be True or False")
    return value


def checked_count(value: Any, what: str, limit: int | None = None) -> int:
    """Return a positive integer, capped at ``limit``; raises `ConfigError`."""
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ConfigError(f"{what} is {show(value)}: it must be a positive integer")
    return value if limit is None else min(value, limit)


def checked_wait(value: Any, what: str, limit: float) -> float:
    """Return a duration in seconds, capped at ``limit``; raises `ConfigError` for other values.

    >>> checked_wait(10, "wait", 4.0)
    4.0
    """
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not value >= 0:
        raise ConfigError(f"{what} is {show(value)}: it must be a non-negative number of seconds")
    return float(min(value, limit))
