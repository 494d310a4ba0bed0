"""The limits of a store. An invalid key, value or ttl raises an error at the call, and nothing is written."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from clusterkit.base.checks import Duration, check_seconds
from clusterkit.base.text import quoted, utf8_size
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.kept_fields import StoredFields
from clusterkit.core.values.payload import PayloadError, decode, encode_stored
from clusterkit.core.values.payload_checks import SCALARS, is_plain
from clusterkit.core.values.records import is_record
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.values.typed import ValueType, check_readable
from clusterkit.errors import ConfigError, MessageTooLarge, UsageError, ValueUnreadable

MAX_KEY = 1_024  # bytes
MAX_VALUE = 1 << 20  # bytes when packed


def check_key(key: str) -> str:
    """Validate and return a key, which must be a string of 1 byte to 1 KiB in UTF-8.

    >>> check_key("ada")
    'ada'
    """
    if not isinstance(key, str):
        advice = "" if isinstance(key, bytes | None) else ". Convert it with str(key)"
        raise ConfigError(f"a key is a str, not {type(key).__name__}: {quoted(key)}{advice}")
    if key.isascii() and 1 <= len(key) <= MAX_KEY:
        return key
    try:
        size = utf8_size(key)
    except UnicodeEncodeError as error:
        raise ConfigError(f"invalid key {quoted(key)}: it is not valid Unicode text") from error
    if not 1 <= size <= MAX_KEY:
        raise ConfigError(f"a key has 1 to {MAX_KEY:,} bytes, not {size:,}: {quoted(key)}")
    return key


def check_keys(keys: Iterable[str]) -> list[str]:
    """Validate several keys, and return them in order without duplicates.

    >>> check_keys(["bob", "ada", "bob"])
    ['bob', 'ada']
    """
    if isinstance(keys, (str, bytes)) or not isinstance(keys, Iterable):
        raise ConfigError(f"keys is {quoted(keys)}: it must be a list of keys")
    return list(dict.fromkeys(map(check_key, keys)))


def pack_many(values: Mapping[str, Any], maximum: int = MAX_VALUE, kind: ValueType | None = None) -> dict[str, bytes]:
    """Check the keys of a mapping and pack its values."""
    if not isinstance(values, Mapping):
        raise ConfigError(f"values is a {type(values).__name__}: it must be a dictionary of keys and their values")
    return {check_key(key): pack(value, maximum, kind) for key, value in values.items()}


def check_prefix(prefix: str) -> str:
    """Validate and return a key prefix. The empty prefix matches all keys."""
    if not isinstance(prefix, str):
        raise ConfigError(f"a prefix is a str, not {type(prefix).__name__}: {quoted(prefix)}")
    return prefix


def check_watched(prefix: str, key: str | None) -> str:
    """Validate the arguments of a watch, and return the key, or else the prefix."""
    if key is not None and prefix:
        raise ConfigError(f"a watch takes a prefix or a key, not both: {quoted(prefix)} and key={quoted(key)}")
    return check_prefix(prefix) if key is None else check_key(key)


def check_ttl(ttl: Duration | None) -> float | None:
    """Validate and return a time to live in seconds, or None if the value does not expire."""
    return None if ttl is None else float(check_seconds("ttl", ttl))


def check_version(version: str | None) -> str | None:
    """Validate and return the version that a write expects, or None for any version."""
    if version is not None and not isinstance(version, str):
        raise ConfigError(
            f"version is {quoted(version)}: pass the version of an item, or None to overwrite any version"
        )
    return version and str(version)


class PartlyRead(str):
    """The version of a value that has fields which the reader's classes lack, or that a reader got without its types.

    A typed write with it keeps the ``kept`` fields. A write without a type cannot keep anything, and is refused.
    """

    __slots__ = ("kept", "key")
    key: str
    kept: StoredFields | None

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


def with_kept(version: str, key: str, kept: StoredFields | None) -> str:
    """Return the version of a value, as a `PartlyRead` if its reader has ``kept`` any fields, or can keep none."""
    if kept is not None and not (kept.objects or kept.refusal):
        return version
    partly = PartlyRead(version)
    partly.key, partly.kept = key, kept
    return partly


def pack(value: Any, maximum: int = MAX_VALUE, kind: ValueType | None = None, version: Any = None) -> bytes:
    """Pack a value that replaces ``version``. Raises `UnsupportedPayload`, `MessageTooLarge` and `ValueUnreadable`.

    >>> unpack(pack({"pears": 2}))
    {'pears': 2}
    """
    if kind is None and type(version) is PartlyRead and type(value) not in SCALARS:  # a scalar has no other fields
        raise UsageError(
            f"{version.key!r:.200} was written with a type=, and plain data in its place could change fields that you"
            " have not touched: update it through the store with that type. If its class has changed, build the new"
            " object from the plain item, and put it through that store with the item's version. A put without a"
            " version replaces the whole value"
        )
    if kind is None:
        packed = encode_stored(value, "value", UNTYPED.result, maximum)
    else:
        try:
            packed = kind.pack_stored(value, maximum, getattr(version, "kept", None))
        except Mismatch as error:  # only for a `PartlyRead`
            text = f"this write would erase a field of {version.key!r:.200}: {error.reason}"
            raise ValueUnreadable(text, key=version.key) from error
    if len(packed) > maximum:
        raise MessageTooLarge(f"the value has {len(packed):,} bytes when packed; the maximum is {maximum:,}")
    return packed


def pack_updated(value: Any, maximum: int = MAX_VALUE, kind: ValueType | None = None, version: str = "") -> bytes:
    """Pack the result of an update like `pack`, and check that the packed value can be read back.

    The update's function may have modified an object so that its class would refuse the fields when unpacking them.
    """
    packed = pack(value, maximum, kind, version)
    if kind is None and type(value) not in SCALARS and not is_plain(value, maximum):
        check_readable(packed, UNTYPED.result)
    return packed


def updated(function: Callable[[Any], Any], value: Any) -> Any:
    """Call the function of an ``update``. Raises `UsageError` if it returns None for a value that it could change."""
    if (result := function(value)) is None and (isinstance(value, (list, dict, set)) or is_record(type(value))):
        raise UsageError(
            f"the function of update returned None for a {type(value).__qualname__}, so nothing was written: return"
            " the changed value. To store None, use put"
        )
    return result


def unpack(packed: bytes, key: str = "", receiver: Any = None, kind: ValueType | None = None) -> Any:
    """Unpack a value into a new object. Raises `ValueUnreadable` if its classes are unknown or have changed."""
    try:
        return decode(packed, "value", kind or UNTYPED.result, receiver, True)
    except PayloadError as error:
        text = f"this program cannot read the stored value of {key!r:.200}: {error}"
        raise ValueUnreadable(text if kind else f"{text}; import its classes first", key=key) from error
