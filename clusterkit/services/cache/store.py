"""The values that one node holds: its own entries and copies of hot keys, and when they may be stored and served.

- An entry is *fresh* until its time to live has passed. After that it is *stale*, and served only if the source fails
  or does not answer in time.
- A key that the source does not have can be remembered as *missing*.
- A *copy* of a key that another node owns lives for seconds. Copies have separate space, and never evict owned entries.
- A value is not stored if its key was invalidated while it was fetched (`clusterkit.services.cache.invalidations`).
- The owner measures how often other nodes ask for a key. At `Limits.hot_rate` or above, the key is *hot*, and the owner
  tells them to keep a copy. With each request they report how often they served their copy, so the key stays hot.

Durations are in seconds, times are monotonic, sizes are in bytes.
"""
# ruff: noqa: RUF009 - `Seconds` and `optional_seconds` return plain numbers

from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from clusterkit.base.checks import (
    OptionalSeconds,
    Seconds,
    check_count,
    check_seconds,
    convert_timedeltas,
    optional_seconds,
)
from clusterkit.base.text import quoted
from clusterkit.core.values.payload import UNLIMITED, decode, encode_stored
from clusterkit.errors import ConfigError
from clusterkit.services.cache.invalidations import ALL, KEY, Invalidation, InvalidationLog
from clusterkit.services.cache.lru import Lru

MAX_KEY = 1_024
"""Maximum bytes of a key."""
_FOREVER = float("inf")
_WINDOW = 1.0  # seconds over which a rate is measured


class ValueKind(IntEnum):
    """The form of a stored value."""

    PACKED = 0
    BYTES = 1
    MISSING = 2


_PACKED, _BYTES, _MISSING = map(int, ValueKind)  # reading an enum's attribute takes 100 ns


@dataclass(frozen=True, slots=True)
class Limits:
    """How much a node holds, and for how long. `CacheGroup` describes each field."""

    max_bytes: int = 64 << 20
    ttl: OptionalSeconds = optional_seconds(None)
    negative_ttl: Seconds = Seconds(0.0)
    stale_if_error: Seconds = Seconds(0.0)
    hot_ttl: Seconds = Seconds(10.0)
    hot_fraction: float = 1 / 8
    hot_rate: float = 10.0

    def __post_init__(self) -> None:
        convert_timedeltas(self, "ttl", "negative_ttl", "stale_if_error", "hot_ttl")
        check_count("max_bytes", self.max_bytes)
        if self.ttl is not None:
            check_seconds("ttl", self.ttl)
        for name in ("negative_ttl", "stale_if_error", "hot_ttl"):
            check_seconds(name, getattr(self, name), allow_zero=True)
        if not (_is_number(self.hot_fraction) and 0 <= self.hot_fraction < 1):
            raise ConfigError(f"hot_fraction is {self.hot_fraction!r}: it must be at least 0 and less than 1")
        if not (_is_number(self.hot_rate) and self.hot_rate > 0):
            raise ConfigError(f"hot_rate is {self.hot_rate!r}: it must be a positive number")


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def checked_key(key: object) -> str:
    """Return a key as a plain str; raise `ConfigError` if it is invalid.

    >>> checked_key("user:ada")
    'user:ada'
    """
    if type(key) is str and key.isascii() and 0 < len(key) <= MAX_KEY:
        return key
    if not isinstance(key, str) or not 1 <= len(key) <= MAX_KEY:
        raise ConfigError(f"invalid key {quoted(key)}: it must be a str of 1 to {MAX_KEY} bytes")
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise ConfigError(f"invalid key {key!r:.80}: it cannot be encoded as UTF-8") from None
    if size > MAX_KEY:
        raise ConfigError(f"the key {key[:20]!r}... has {size} bytes; the maximum is {MAX_KEY}")
    return key if type(key) is str else str.__str__(key)


class CacheEntry:
    """One packed value. Each reader unpacks its own copy."""

    __slots__ = (
        "asked",
        "asked_since",
        "body",
        "is_bytes",
        "is_missing",
        "is_unchecked",
        "kind",
        "rate",
        "reload_failed",
        "served",
        "until",
    )

    def __init__(self, kind: int, body: bytes, until: float = _FOREVER) -> None:
        self.kind = kind  # a `ValueKind` as a plain int, for messages
        self.is_bytes = kind == _BYTES
        self.is_missing = kind == _MISSING
        self.is_unchecked = False  # it was handed over, perhaps by a program with other classes
        self.body = body
        self.until = until
        self.reload_failed = False
        self.served = 0  # for a copy: how often it was served since the last report to its owner
        self.asked = 0  # requests from other nodes in the current window
        self.asked_since = -_FOREVER
        self.rate = 0.0

    @property
    def value(self) -> Any:
        """A new copy of the value."""
        return self.body if self.is_bytes else decode(self.body)

    def left(self, now: float) -> float | None:
        """Return the remaining time to live in seconds, or None for no limit."""
        return None if self.until == _FOREVER else max(0.0, self.until - now)


def entry_of(value: Any, maximum: int = UNLIMITED) -> CacheEntry:
    """Return the entry of a value; raises `UnsupportedPayload`, and `MessageTooLarge` far above the ``maximum``.

    >>> entry_of(b"x").value, entry_of({"a": [1, "b"]}).value
    (b'x', {'a': [1, 'b']})
    """
    if type(value) is bytes:
        return CacheEntry(_BYTES, value)
    return CacheEntry(_PACKED, encode_stored(value, "value", maximum=maximum))


def missing(cause: bytes = b"") -> CacheEntry:
    """Return the entry of a key that the source does not have. Its body is the loader's packed error, if any."""
    return CacheEntry(_MISSING, cause)


class CacheStore:
    """The entries and copies of one node."""

    def __init__(self, limits: Limits, log: InvalidationLog, now: float) -> None:
        self.limits = limits
        self.log = log
        self.since = now
        """Every held value was fetched after this time."""
        copies = int(limits.max_bytes * limits.hot_fraction)
        self.own: Lru[CacheEntry] = Lru(limits.max_bytes - copies)
        self.copies: Lru[CacheEntry] = Lru(copies)

    # -- reading

    def find(self, key: str, now: float) -> CacheEntry | None:
        """Return the fresh entry of an owned key, or None."""
        entry = self.own.get(key)
        return entry if entry is not None and entry.until > now else None

    def find_copy(self, key: str, now: float) -> CacheEntry | None:
        """Return a fresh copy of a key that another node owns, or None."""
        entry = self.copies.get(key)
        if entry is None or entry.until <= now:
            return None
        entry.served += 1
        return entry

    def find_stale(self, key: str, now: float) -> CacheEntry | None:
        """Return a stale entry or copy that may be served while the source fails, or None."""
        for entry in (self.own.peek(key), self.copies.peek(key)):
            if entry is not None and not entry.is_missing and entry.until + self.limits.stale_if_error > now:
                return entry
        return None

    def find_to_give(self, key: str, now: float) -> CacheEntry | None:
        """Return the fresh or stale value of a key for its new owner, or None."""
        entry = self.own.get(key)
        if entry is None or entry.is_missing or entry.until + self.limits.stale_if_error <= now:
            return None
        return entry

    # -- storing

    def keep(self, key: str, entry: CacheEntry, began: int, now: float, *, max_age: float | None = None) -> bool:
        """Store the entry of an owned key for at most ``max_age`` seconds, and return whether the entry was stored.

        The entry is not stored if the key has been invalidated since ``began``, a `seq` of the invalidation log.
        """
        ttl = self.limits.negative_ttl if entry.is_missing else self.limits.ttl
        for limit in (ttl, max_age):
            if limit is not None:
                entry.until = min(entry.until, now + limit)
        if self.log.is_stale(key, began):
            return False
        # An expired note that the key is gone stays in place of its value, which a former owner could bring back.
        is_deletion = entry.is_missing and self.limits.stale_if_error and self.own.peek(key) is not None
        if entry.until <= now and not is_deletion:
            self.own.drop(key)
            return False
        self.copies.drop(key)
        if (before := self.own.peek(key)) is not None:
            entry.asked, entry.asked_since, entry.rate = before.asked, before.asked_since, before.rate
        return self.own.put(key, entry, len(entry.body))

    def keep_stale(self, key: str, entry: CacheEntry, began: int, now: float) -> bool:
        """Store a former owner's stale entry, and return whether it was stored.

        It is not stored if it is too old to be served, was invalidated since ``began``, or is too large, or if this
        node holds an entry that expires no earlier.
        """
        if entry.until + self.limits.stale_if_error <= now or self.log.is_stale(key, began):
            return False
        if any(held is not None and held.until >= entry.until for held in (self.own.peek(key), self.copies.peek(key))):
            return False
        return self.own.put(key, entry, len(entry.body))

    def keep_copy(self, key: str, entry: CacheEntry, began: int, now: float) -> bool:
        """Store a copy of a key that another node owns. Return whether it was stored."""
        entry.until = min(entry.until, now + self.limits.hot_ttl)
        if entry.is_missing or entry.until <= now or self.log.is_stale(key, began):
            return False
        return self.copies.put(key, entry, len(entry.body))

    # -- hot keys

    def take_served(self, key: str) -> int:
        """Return how often this node has served its copy of ``key``, and reset that count to zero."""
        entry = self.copies.peek(key)
        if entry is None:
            return 0
        served, entry.served = entry.served, 0
        return served

    def is_hot(self, entry: CacheEntry, times: int, now: float) -> bool:
        """Count ``times`` more uses of an entry by other nodes, and return whether those nodes should keep a copy."""
        entry.asked += times
        passed = now - entry.asked_since
        if passed >= _WINDOW:
            entry.rate = entry.asked / passed
            entry.asked, entry.asked_since = 0, now
        return max(entry.rate, entry.asked / _WINDOW) >= self.limits.hot_rate

    # -- invalidations

    def forget_all(self, now: float) -> None:
        """Reset for another ring, where held values and values being fetched may have been invalidated."""
        self.log.start_again()
        self.since = now
        self.own.clear()
        self.copies.clear()

    def forget(self, invalidation: Invalidation, now: float) -> None:
        """Remove the invalidated keys. O(1) for a single key, otherwise O(entries)."""
        if invalidation.kind == ALL:
            self.since = now
        for room in (self.own, self.copies):
            if invalidation.kind == KEY:
                room.drop(invalidation.text)
            elif invalidation.kind == ALL:
                room.clear()
            else:
                for key in [key for key in room if invalidation.covers(key)]:
                    room.drop(key)
