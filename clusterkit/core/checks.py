"""Checks of the durations, counts and tokens that users pass as arguments. Each raises `ConfigError`."""

from math import inf

from clusterkit.errors import ConfigError


def check_seconds(name: str, value: float, *, allow_zero: bool = False, allow_infinite: bool = False) -> float:
    """Return a duration if it is a positive, finite number of seconds."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if is_number and (0 < value < inf or (allow_zero and value == 0) or (allow_infinite and value == inf)):
        return value
    wanted = "0 or a positive" if allow_zero else "a positive"
    raise ConfigError(f"{name} is {value!r}: it must be {wanted} number of seconds")


def check_count(name: str, value: int) -> int:
    """Return a count if it is an int of at least 1."""
    if type(value) is not int or value < 1:
        raise ConfigError(f"{name} is {value!r}: it must be a positive int")
    return value


def check_token(token: str) -> str:
    """Return a bearer token that can protect requests over HTTP. Raises `ConfigError`, which never quotes it."""
    if not isinstance(token, str) or not 16 <= len(token) <= 1_024 or not all("!" <= char <= "~" for char in token):
        raise ConfigError("a token must have 16 to 1,024 printable ASCII characters, without spaces")
    return token
