"""The identity of a store: its name and its number of copies."""

from clusterkit.core.text import quoted, utf8_size
from clusterkit.errors import ConfigError
from clusterkit.store.protocol.placement import MAX_COPIES

MAX_NAME = 64  # bytes


def check_store(name: str, copies: int) -> None:
    """Raise `ConfigError` for an invalid name or number of copies."""
    if not isinstance(name, str) or not name or "\0" in name or utf8_size(name) > MAX_NAME:
        raise ConfigError(f"invalid name of a store {quoted(name)}: it must have 1 to {MAX_NAME} bytes")
    if isinstance(copies, bool) or not isinstance(copies, int) or not 1 <= copies <= MAX_COPIES:
        raise ConfigError(f"copies is {copies!r:.80}: it must be a number from 1 to {MAX_COPIES}")
