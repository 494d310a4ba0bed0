"""Check the arguments that clients give to commands; errors name the value, in one line.

A client with the cookie may send anything. Values of another type are refused, and long values are cut
in errors.
"""

from typing import Any

from clusterkit.errors import ConfigError

MOST_NAMES = 1_024
"""The maximum of nodes in one command."""
_SHOWN = 60  # characters of a wrong value


def show(value: object) -> str:
    """Format a value for an error, in one line.

    >>> show("x" * 100)
    "'xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx'..."
    """
    if isinstance(value, str | bytes):
        return repr(value[:_SHOWN]) + ("..." if len(value) > _SHOWN else "")
    return repr(value) if isinstance(value, int | float | bool | None) else f"a {type(value).__name__}"


def checked_text(value: Any, what: str, most: int = 512) -> str:
    """Return a str of at most ``most`` characters; raises `ConfigError`."""
    if not isinstance(value, str):
        raise ConfigError(f"{what} is {show(value)}: it must be a str")
    if len(value) > most:
        raise ConfigError(f"{what} {show(value)} has {len(value)} characters: the maximum is {most}")
    return value


def checked_texts(values: Any, what: str, most: int = MOST_NAMES) -> list[str]:
    """Return a list of at most ``most`` strs; raises `ConfigError`."""
    if not isinstance(values, list | tuple):
        raise ConfigError(f"{what} is {show(values)}: it must be a list of strs")
    if len(values) > most:
        raise ConfigError(f"{what} has {len(values)} entries: the maximum is {most}")
    return [checked_text(each, what) for each in values]


def checked_flag(value: Any, what: str) -> bool:
    """Return True or False; raises `ConfigError`."""
    if not isinstance(value, bool):
        raise ConfigError(f"{what} is {show(value)}: it must be True or False")
    return value


def checked_count(value: Any, what: str, most: int | None = None) -> int:
    """Return a whole number from 1, or ``most`` if it is less; raises `ConfigError`."""
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ConfigError(f"{what} is {show(value)}: it must be a whole number from 1")
    return value if most is None else min(value, most)


def checked_wait(value: Any, what: str, most: float) -> float:
    """Return a duration in seconds, at most ``most``; raises `ConfigError` for other values.

    >>> checked_wait(10, "wait", 4.0)
    4.0
    """
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
        raise ConfigError(f"{what} is {show(value)}: it must be a number of seconds, not negative")
    return float(min(value, most))
