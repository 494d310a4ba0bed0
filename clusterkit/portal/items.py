"""Keys with their values, which are text, and how they are made from those of a store. Pure."""

import json
from dataclasses import dataclass
from typing import Any

from clusterkit.errors import ConfigError, Conflict
from clusterkit.store.table import Item as StoreItem


@dataclass(frozen=True, slots=True)
class PortalItem:
    """A key with its value."""

    key: str
    value: str
    version: str
    """Changes with each write. Compare it, pass it to `PortalKeys.set` and `PortalKeys.delete`, and read nothing else from it."""

    ttl: float | None = None
    """Seconds until the value expires; None for never."""


def check_value(value: str) -> str:
    """Return a value: text that UTF-8 can have.

    >>> check_value("up")
    'up'
    """
    if not isinstance(value, str):
        raise ConfigError(
            f"a value is a str, not {type(value).__name__}: {value!r:.80}; json.dumps makes text of others"
        )
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ConfigError(f"invalid value {value!r:.80}: it is not valid Unicode text") from None
    return value


def text_of(value: Any) -> str:
    """Return a stored value as text: one that another program has put there, and is not text, as JSON.

    >>> text_of("up"), text_of({"up": True})
    ('up', '{"up": true}')
    """
    return value if isinstance(value, str) else json.dumps(value, default=str, ensure_ascii=False)


def item_of(key: str, item: StoreItem) -> PortalItem | None:
    """Return what a store has for a key."""
    return PortalItem(key, text_of(item.value), item.version, item.ttl) if item.exists else None


def conflict_of(key: str, conflict: Conflict) -> Conflict:
    """Return a conflict of a store as `PortalKeys` raise it."""
    current = conflict.current
    return Conflict(str(conflict), item_of(key, current) if isinstance(current, StoreItem) else current)
