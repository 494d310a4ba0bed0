"""Keys with string values, and their conversion from the items of a store. This module is pure."""

import json
from dataclasses import dataclass
from typing import Any

from clusterkit.errors import ConfigError, Conflict
from clusterkit.services.store.table import Item as StoreItem


@dataclass(frozen=True, slots=True)
class PortalItem:
    """A key with its value."""

    key: str
    value: str
    version: str
    """Changes with every write. It is opaque: compare it, or pass it to `PortalKeys.set` or `PortalKeys.delete`."""

    ttl: float | None = None
    """Seconds until the value expires, or None if it never does."""


def check_value(value: str) -> str:
    """Validate and return a value, which must be a string that UTF-8 can encode.

    >>> check_value("up")
    'up'
    """
    if not isinstance(value, str):
        raise ConfigError(
            f"a value is a str, not {type(value).__name__}: {value!r:.80}; use json.dumps for other types"
        )
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ConfigError(f"invalid value {value!r:.80}: it is not valid Unicode text") from None
    return value


def text_of(value: Any) -> str:
    """Return a stored value as a string. A value of another type, stored by another program, becomes JSON.

    >>> text_of("up"), text_of({"up": True})
    ('up', '{"up": true}')
    """
    return value if isinstance(value, str) else json.dumps(value, default=str, ensure_ascii=False)


def item_of(key: str, item: StoreItem) -> PortalItem | None:
    """Convert a store's item to a `PortalItem`, or to None if the key is missing."""
    return PortalItem(key, text_of(item.value), item.version, item.ttl) if item.exists else None


def conflict_of(key: str, conflict: Conflict) -> Conflict:
    """Convert a store's `Conflict` to the form that `PortalKeys` raises."""
    current = conflict.current
    return Conflict(str(conflict), item_of(key, current) if isinstance(current, StoreItem) else current)
