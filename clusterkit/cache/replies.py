"""The replies between the nodes of a cache group (`clusterkit.cache.server`), and how the requester reads them.

A reply is ``[code, kind, body, left, hot]``. ``code`` is one of the constants below. ``kind`` and ``body`` are the
value (`clusterkit.cache.store.ValueKind`), ``left`` is its time to live in seconds, None for no limit, and ``hot`` is
True if the requester should keep a copy. With FAILED, ``body`` is the error's text.
"""

from collections.abc import Callable
from typing import Any

from clusterkit.cache.loads import Loaded, LoadFailure, Outcome
from clusterkit.cache.store import CacheEntry, ValueKind
from clusterkit.errors import UnsupportedPayload

HIT, LOADED, LOADING, FAILED, ABSENT = range(5)
UNFIT = 1  # the kind of a failure: the value cannot be sent
MAX_KEYS = 32  # in one request
MAX_BATCH = 64 << 10  # bytes of the values in one answer to several keys: as many as one record carries
MAX_OFFERED = 1_000  # keys in one message of a handover
Reply = tuple[int, int, Any, float | None, bool]
Answers = list[Loaded | None]
_MISSING = int(ValueKind.MISSING)


def read_reply(reply: Any, time: Callable[[], float]) -> tuple[int, Outcome | None, bool]:
    """Parse the reply of a cache into its code, its outcome, and whether this node should keep a copy of the value.

    The outcome is None for the codes LOADING and ABSENT. Raises `ValueError` for an invalid reply.
    """
    try:
        code, kind, body, left, hot = reply
    except TypeError as error:
        raise ValueError("not the reply of a cache") from error
    if code == HIT:
        return HIT, Loaded(read_entry(kind, body, left, time), "peer"), hot is True
    if code == LOADED:
        return LOADED, Loaded(read_entry(kind, body, left, time), "load"), hot is True
    if code == FAILED:
        text = str(body)
        return FAILED, LoadFailure(text, UnsupportedPayload(text) if kind == UNFIT else None), False
    if code not in (LOADING, ABSENT):
        raise ValueError(f"unknown reply code {code!r} of a cache")
    return code, None, False


def read_expired(reply: Reply, time: Callable[[], float]) -> CacheEntry | None:
    """Return the expired value that a former owner has sent with ABSENT, or None. Raises `ValueError`."""
    code, kind, body, left, _ = reply
    return read_entry(kind, body, left, time) if code == ABSENT and left is not None else None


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
