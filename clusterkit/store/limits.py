"""What a store accepts. A key, value or time outside these limits is an error at the call, and nothing is written."""

from collections.abc import Iterable, Mapping
from math import isfinite
from typing import Any

from clusterkit.errors import ConfigError, MessageTooLarge, ValueUnreadable
from clusterkit.wire.payload import PayloadError, decode, encode
from clusterkit.wire.signatures import UNTYPED

MAX_KEY = 1_024  # bytes
MAX_VALUE = 1 << 20  # bytes when packed


def check_key(key: str) -> str:
    """Return a key: text of 1 byte to 1 KiB in UTF-8.

    >>> check_key("ada")
    'ada'
    """
    if not isinstance(key, str):
        raise ConfigError(f"a key is a str, not {type(key).__name__}: {key!r:.80}")
    if key.isascii() and 1 <= len(key) <= MAX_KEY:
        return key
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise ConfigError(f"invalid key {key!r:.80}: it is not valid Unicode text") from None
    if not 1 <= size <= MAX_KEY:
        raise ConfigError(f"a key has 1 to {MAX_KEY:,} bytes, not {size:,}: {key!r:.80}")
    return key


def check_keys(keys: Iterable[str]) -> list[str]:
    """Return several keys in their order, each once.

    >>> check_keys(["bob", "ada", "bob"])
    ['bob', 'ada']
    """
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise ConfigError(f"keys is {keys!r:.80}: give a list of keys")
    return list(dict.fromkeys(map(check_key, keys)))


def pack_many(values: Mapping[str, Any], maximum: int = MAX_VALUE) -> dict[str, bytes]:
    """Check the keys of a mapping and pack its values."""
    if not isinstance(values, Mapping):
        raise ConfigError(f"values is a {type(values).__name__}: give a dictionary of keys and their values")
    return {check_key(key): pack(value, maximum) for key, value in values.items()}


def check_prefix(prefix: str) -> str:
    """Return the text with which keys begin; all keys begin with the empty one."""
    if not isinstance(prefix, str):
        raise ConfigError(f"a prefix is a str, not {type(prefix).__name__}: {prefix!r:.80}")
    return prefix


def check_ttl(ttl: float | None) -> float | None:
    """Return a time to live in seconds, greater than 0; None if the value does not expire."""
    if ttl is None:
        return None
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not isfinite(ttl) or ttl <= 0:
        raise ConfigError(f"ttl is {ttl!r}: it must be a number of seconds greater than 0, or None")
    return float(ttl)


def check_version(version: str | None) -> str | None:
    """Return the version that a write is for; None for any."""
    if version is not None and not isinstance(version, str):
        raise ConfigError(f"version is {version!r:.80}: give the version of an item, or None to write over any")
    return version


def pack(value: Any, maximum: int = MAX_VALUE) -> bytes:
    """Pack a value; raises `UnsupportedPayload` and `MessageTooLarge`.

    >>> unpack(pack({"pears": 2}))
    {'pears': 2}
    """
    packed = encode(value, "value", UNTYPED.result)
    if len(packed) > maximum:
        raise MessageTooLarge(f"the value has {len(packed):,} bytes when packed; the maximum is {maximum:,}")
    return packed


def unpack(packed: bytes, key: str = "") -> Any:
    """Unpack a key's value, a new object each time; raises `ValueUnreadable` if its classes are unknown or changed."""
    try:
        return decode(packed, "value", UNTYPED.result)
    except PayloadError as error:
        text = f"this program cannot read the stored value of {key!r:.200}: {error}; import its classes first"
        raise ValueUnreadable(text, key=key) from error
