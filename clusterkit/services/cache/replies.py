"""The requests and replies between the nodes of a cache group (`services.cache.server`), and how they are read."""

from collections.abc import Callable
from typing import Any, NamedTuple

from clusterkit.errors import UnsupportedPayload
from clusterkit.services.cache.loads import Loaded, LoadFailure, Outcome
from clusterkit.services.cache.store import CacheEntry, ValueKind

HIT, LOADED, LOADING, FAILED, ABSENT = range(5)
UNFIT = 1  # the kind of a failure: the value cannot be sent
MAX_KEYS = 32  # in one request
MAX_BATCH = 64 << 10  # bytes of the values in one answer to several keys: as many as one record carries
MAX_OFFERED = 1_000  # keys in one message of a handover
Answers = list[Loaded | None]
_MISSING = int(ValueKind.MISSING)


class KeyRequest(NamedTuple):
    """The arguments of a ``get``. A ``stale`` takes all but ``load``."""

    key: str
    served: int = 0
    """How often the sender has served its copy of the value since it last asked."""
    invalidations: list[Any] | None = None
    """The packed invalidations of the key that the owner may have missed."""
    load: int = 0
    """The number of the load for which the sender waits, from a reply with LOADING."""


ReplyFields = tuple[int, int, Any, float | None, bool]
"""A `Reply` as a handler returns it. A plain tuple is packed much faster than a named one."""


class Reply(NamedTuple):
    """The answer to a ``get``, a ``peek`` or a ``stale``."""

    code: int
    """HIT, LOADED, LOADING, FAILED or ABSENT."""
    kind: int = 0
    """The `ValueKind` of the value. With LOADING it is the number of the load, and with FAILED it may be UNFIT."""
    body: bytes | str = b""
    """The value, or with FAILED the error's text."""
    left: float | None = None
    """The value's time to live in seconds, or None for no limit."""
    is_hot: bool = False
    """Whether the requester should keep a copy."""

    def fields(self) -> ReplyFields:
        """Return the reply in the form in which it is sent."""
        return self[:]

    def outcome(self, time: Callable[[], float]) -> Outcome | None:
        """Return the value or the failure, or None for LOADING and ABSENT. Raises `ValueError` if it is invalid."""
        code = self.code
        if code == HIT:
            return Loaded(read_entry(self.kind, self.body, self.left, time), "peer")
        if code == LOADED:
            return Loaded(read_entry(self.kind, self.body, self.left, time), "load")
        if code == FAILED:
            text = str(self.body)
            return LoadFailure(text, UnsupportedPayload(text) if self.kind == UNFIT else None)
        if code not in (LOADING, ABSENT):
            raise ValueError(f"unknown reply code {code!r} of a cache")
        return None

    def expired(self, time: Callable[[], float]) -> CacheEntry | None:
        """Return the expired value that a former owner has sent with ABSENT, or None. Raises `ValueError`."""
        if self.code == ABSENT and self.left is not None:
            return read_entry(self.kind, self.body, self.left, time)
        return None


def read_reply(fields: Any) -> Reply:
    """Return the `Reply` that another node has sent. Raises `ValueError` unless it has five fields."""
    try:
        return Reply._make(fields)
    except TypeError as error:
        raise ValueError("not the reply of a cache") from error


def read_entry(kind: Any, body: Any, left: Any, time: Callable[[], float]) -> CacheEntry:
    """Return a `CacheEntry` for a value that another node has sent. Raises `ValueError` if the fields are invalid."""
    if type(body) is not bytes or type(kind) is not int or not 0 <= kind <= _MISSING:
        raise ValueError("not a value of a cache")
    if left is None:
        return CacheEntry(kind, body)
    if type(left) not in (int, float):
        raise ValueError(f"invalid time to live {left!r} of a cached value")
    return CacheEntry(kind, body, time() + left)


def read_many(reply: Any, keys: int, time: Callable[[], float]) -> tuple[Answers, list[Any]]:
    """Parse the reply to a batch into a list of values and a list of flags that say which keys are hot.

    A value is None if the owner did not send it. Raises `ValueError` for an invalid reply.
    """
    if type(reply) is not list or len(reply) != 4 * keys:
        raise ValueError("not the reply of a cache")
    parts = zip(reply[0::4], reply[1::4], reply[2::4], strict=True)
    held = [None if kind == -1 else Loaded(read_entry(kind, body, left, time), "peer") for kind, body, left in parts]
    return held, reply[3::4]
