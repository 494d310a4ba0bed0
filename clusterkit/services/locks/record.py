"""The content of a lock's register: the requests that hold the lock or wait for it, in order of arrival.

Rules:

- The first ``size`` entries hold the lock, or all the readers before the first writer. Removing an entry therefore
  hands the lock over, with no further step.
- An entry's token is higher than the version of the register that it was added to. Versions only grow, so each holder
  has a higher token than all earlier holders. Only readers that are added together share a token, which they never use.
- An import, for example, may add an ``offset`` to the tokens. It only grows, and a record with an offset is never
  removed. A database adds it to the register's version instead.
- An entry is removed only by its own session, unless that session has ended.

Format 1 is ``[1, size, entries, done]`` in msgpack. Format 2 appends the offset, and is written only for a record that
has one.

A reader needs no format of its own: it is an entry of a lock of size 1 whose number is above `SHARED`.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal, NamedTuple, NotRequired, Self, TypedDict

import msgpack

from clusterkit.errors import ConfigError, LockQueueFull, StateError

MAX_ENTRIES = 1_000
"""The maximum number of requests that hold one lock or wait for it."""
SHARED = 1 << 62
"""The amount that a reader adds to the number of its request."""
_FORMAT = 2


class LockRequest(NamedTuple):
    """A request that holds a lock or waits for it: the ``number``-th request of a session.

    ``since`` is for display. It is the Unix time at which the request began to wait, or to hold the lock. A request of
    a leader election has a negative ``number``.
    """

    token: int
    session: str
    number: int
    since: float

    @property
    def node(self) -> str:
        """The name of the node."""
        return node_of(self.session)

    @property
    def is_election(self) -> bool:
        """Whether the request is for a leader election, which is meant to be held for as long as its node runs."""
        return self.number < 0

    @property
    def is_shared(self) -> bool:
        """Whether the request is a reader, which shares the lock with other readers."""
        return self.number > SHARED


class RequestInfo(TypedDict):
    """A request of a node that holds a lock, or waits for it, ``since`` a Unix time."""

    node: str
    since: float
    token: int
    elected: NotRequired[bool]
    shared: NotRequired[bool]


class LockInfo(TypedDict):
    """A lock as ``node.locks.list()`` describes it. ``done`` is the Unix time at which its ``once`` was completed."""

    name: str
    size: int
    holders: list[RequestInfo]
    queue: list[RequestInfo]
    done: float | None


def node_of(session: str) -> str:
    """Return the name of the node of a session.

    >>> node_of("chat-2/5f3a")
    'chat-2'
    """
    return session.partition("/")[0]


@dataclass(frozen=True, slots=True)
class LockRecord:
    """The state of one lock. ``done`` is the Unix time at which the job with this name was completed.

    >>> record = LockRecord().join(LockRequest(1, "a/5f", 1, 0.0), 1).join(LockRequest(2, "b/07", 1, 0.0), 1)
    >>> [entry.node for entry in record.holders], [entry.node for entry in record.queue]
    (['a'], ['b'])
    >>> [entry.node for entry in record.leave("a/5f", 1, 3.0).holders]
    ['b']
    """

    size: int = 1
    entries: tuple[LockRequest, ...] = ()
    done: float | None = None
    offset: int = 0

    @classmethod
    @lru_cache(maxsize=8)  # each step of a hand-over looks at the same value
    def unpack(cls, value: bytes | None) -> Self:
        """Parse the value of a register. Raises `StateError` if it is damaged or from a later release."""
        if value is None:
            return cls()
        try:
            kind, size, entries, done, *offset = msgpack.unpackb(value)
            if (kind, len(offset)) in {(1, 0), (2, 1)}:
                return cls(size, tuple(map(LockRequest._make, entries)), done, *offset)
        except ValueError, TypeError, msgpack.UnpackException:
            kind = "unknown"
        raise StateError(f"a lock has format {kind}, but this clusterkit reads format {_FORMAT}: upgrade clusterkit")

    def pack(self) -> bytes | None:
        """Return the bytes to store in the lock's register, or None if the record has nothing to keep."""
        if not self.entries and self.done is None and not self.offset:
            return None
        fields = self.size, self.entries, self.done
        packed: bytes = msgpack.packb((2, *fields, self.offset) if self.offset else (1, *fields))
        return packed

    def next_token(self, version: int) -> int:
        """Return the token of a request that is added to this version of the register."""
        return self.offset + version + 1

    def with_tokens_above(self, token: int, version: int) -> Self:
        """Return a copy of the record whose ``offset`` makes the tokens of all new requests higher than ``token``.

        ``version`` is the current version of the lock's register.
        """
        return replace(self, offset=max(self.offset, token - version))

    def remembering(self, done: float | None, token: int, version: int) -> Self:
        """Like `with_tokens_above`, but the job is also done as of the Unix time ``done``, unless it was before."""
        return replace(self.with_tokens_above(token, version), done=done if self.done is None else self.done)

    @property
    def state(self) -> Literal["held", "done", "free"]:
        """Whether the lock is held, its job is done, or neither."""
        if self.entries:
            return "held"
        return "free" if self.done is None else "done"

    @property
    def holders(self) -> tuple[LockRequest, ...]:
        """The requests that hold the lock."""
        return self.entries[: _count_holders(self.entries, self.size)]

    @property
    def queue(self) -> tuple[LockRequest, ...]:
        """The requests that are waiting, in order."""
        return self.entries[_count_holders(self.entries, self.size) :]

    def admits(self, size: int, *, shared: bool) -> bool:
        """Return whether a new request would hold the lock immediately."""
        return all(entry.is_shared for entry in self.entries) if shared else len(self.entries) < size

    def place(self, session: str, number: int) -> int | None:
        """Return the position of a request, or None if it is not in the record."""
        for place, entry in enumerate(self.entries):
            if entry.number == number and entry.session == session:
                return place
        return None

    def join(self, entry: LockRequest, size: int) -> Self:
        """Return a copy of the record with the request ``entry`` appended. An unused lock takes the given ``size``.

        Raises `ConfigError` if the lock is in use with another size, and `LockQueueFull` if too many are waiting.
        """
        if self.entries and size != self.size:
            raise ConfigError(
                f"it is in use with {self.size} holders at a time, not {size}: use the same size everywhere. The size"
                " can change when no request holds the lock or waits for it"
            )
        if len(self.entries) >= MAX_ENTRIES:
            raise LockQueueFull(f"{MAX_ENTRIES:,} requests already hold it or wait for it, which is the maximum")
        return type(self)(size, (*self.entries, entry), self.done, self.offset)

    def leave(self, session: str, number: int, now: float) -> Self:
        """Return a copy of the record without one request. New holders get the Unix time ``now`` as ``since``."""
        return self.leave_all({(session, number)}, now)

    def leave_all(self, requests: Collection[tuple[str, int]], now: float) -> Self:
        """Return a copy of the record without the ``requests``, each of which is given as (session, number)."""
        return self._keep([entry for entry in self.entries if (entry.session, entry.number) not in requests], now)

    def drop(self, sessions: Collection[str], now: float) -> Self:
        """Return a copy of the record without the requests of these ``sessions``, which have ended."""
        return self._keep([entry for entry in self.entries if entry.session not in sessions], now)

    def finish(self, now: float) -> Self:
        """Return a copy of the record in which the run-once job is done as of the Unix time ``now``.

        All requests are removed, including the waiting ones, whose nodes then find that the job is done.
        """
        return replace(self, entries=(), done=now)

    def _keep(self, kept: list[LockRequest], now: float) -> Self:
        before, held = set(self.holders), _count_holders(kept, self.size)
        holders = [entry if entry in before else entry._replace(since=now) for entry in kept[:held]]
        return type(self)(self.size, (*holders, *kept[held:]), self.done, self.offset)

    def describe(self, name: str) -> LockInfo:
        """Return the state as plain data, for display."""
        rows = [RequestInfo(node=entry.node, since=entry.since, token=entry.token) for entry in self.entries]
        for row, entry in zip(rows, self.entries, strict=True):
            if entry.is_election:
                row["elected"] = True
            if entry.is_shared:
                row["shared"] = True
        held = len(self.holders)
        return LockInfo(name=name, size=self.size, holders=rows[:held], queue=rows[held:], done=self.done)


def _count_holders(entries: Sequence[LockRequest], size: int) -> int:
    """Return how many of the first entries may hold the lock."""
    readers = 0
    for entry in entries:
        if not entry.is_shared:
            break
        readers += 1
    return readers or size
