"""Limits that keep the clients of one port from using up the descriptors, the memory or the log of the process."""

import logging
import sys
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from math import inf

from clusterkit.runtime import machine_time

if sys.platform != "win32":
    import resource

_FILES = 32_768  # file descriptors; enough for all ports of one command at their limits
_QUIET = 60.0  # seconds until a warning is repeated


def connection_limit(limit: int, share: float) -> int:
    """Return ``limit``, reduced if necessary to this share of the files that the process may open."""
    if sys.platform == "win32":
        return limit
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if files == resource.RLIM_INFINITY:
        return limit
    return max(1, min(limit, int(files * share)))


def raise_file_limit() -> None:
    """Raise the soft limit on open files, often only 1,024, within the hard limit. It caps the connections."""
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < _FILES:
        with suppress(ValueError, OSError):  # macOS has a further limit
            resource.setrlimit(
                resource.RLIMIT_NOFILE, (_FILES if hard == resource.RLIM_INFINITY else min(_FILES, hard), hard)
            )


class Occupancy[K]:
    """Tracks up to ``limit`` connections of a port. When it is full, a new connection evicts an unused connection.

    A connection is new until its first request is complete, and then idle or busy. A busy connection is never evicted.
    New connections are evicted first once they fill a quarter of the limit, so that a flood of silent clients cannot
    displace the working ones.

    >>> port = Occupancy(2)
    >>> port.admit("ada"), port.admit("bob"), port.busy("ada"), port.admit("eve")
    (None, None, None, 'bob')
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._new: OrderedDict[K, None] = OrderedDict()  # oldest first
        self._idle: OrderedDict[K, None] = OrderedDict()  # least recently used first
        self._busy: set[K] = set()

    def __len__(self) -> int:
        return len(self._new) + len(self._idle) + len(self._busy)

    def admit(self, connection: K) -> K | None:
        """Add a connection, and return the connection that the caller must close to make room, if any.

        If the port is full and all its connections are busy, the result is the new connection, which is not added.
        """
        evicted = None
        if self.is_full:
            if (evicted := self.next_to_close) is None:
                return connection
            self.discard(evicted)
        self._new[connection] = None
        return evicted

    @property
    def is_full(self) -> bool:
        """Whether a new connection would displace another."""
        return len(self) >= self.limit

    @property
    def next_to_close(self) -> K | None:
        """The connection that would be evicted next; None if all are busy."""
        has_few_new = len(self._new) <= self.limit // 4
        candidates = self._idle if self._idle and has_few_new else self._new
        return next(iter(candidates), None)

    def idle(self, connection: K) -> None:
        """Note that a connection was used just now, and may be closed to make room."""
        if connection in self._idle:
            self._idle.move_to_end(connection)
        elif self.discard(connection):
            self._idle[connection] = None

    def busy(self, connection: K) -> None:
        """Mark a connection as waiting for an answer, so that it is not closed to make room."""
        if connection not in self._busy and self.discard(connection):
            self._busy.add(connection)

    def discard(self, connection: K) -> bool:
        """Remove a connection, and return whether it was there."""
        count = len(self)
        self._new.pop(connection, None)
        self._idle.pop(connection, None)
        self._busy.discard(connection)
        return len(self) < count


class ByteBudget[K]:
    """A limit on the bytes that all connections hold together. ``measure`` returns a connection's bytes.

    >>> held = {"ada": 6, "bob": 6}
    >>> budget = ByteBudget(10, held.__getitem__)
    >>> budget.update("ada"), budget.update("bob")
    ([], ['ada'])
    """

    def __init__(self, limit: int, measure: Callable[[K], int]) -> None:
        self.limit = limit
        self.total = 0
        self._measure = measure
        self._held: OrderedDict[K, int] = OrderedDict()  # longest without progress first

    def update(self, connection: K) -> list[K]:
        """Measure the size of a connection again, and return the connections that the caller must close.

        While the total is above the limit, the connections that have been stalled for longest are chosen.
        """
        self.discard(connection)
        self._add(connection, self._measure(connection))
        evicted = []
        while self.total > self.limit:
            oldest, before = self._held.popitem(last=False)
            self.total -= before
            if (size := self._measure(oldest)) < before:  # it has made progress, so it goes to the end of the line
                self._add(oldest, size)
            else:
                evicted.append(oldest)
        return evicted

    def _add(self, connection: K, size: int) -> None:
        if size:
            self._held[connection] = size
            self.total += size

    def discard(self, connection: K) -> None:
        """Remove a connection."""
        self.total -= self._held.pop(connection, 0)


class Throttle(logging.Filter):
    """Lets each warning of a logger through only once a minute, so that clients cannot fill the log."""

    def __init__(self) -> None:
        super().__init__()
        self._passed: dict[object, float] = {}  # when each format string was last logged

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether a record is logged."""
        if record.levelno != logging.WARNING:
            return True
        if machine_time() < self._passed.get(record.msg, -inf) + _QUIET:
            return False
        self._passed[record.msg] = machine_time()
        return True


def throttled_logger(name: str) -> logging.Logger:
    """Return a logger with a `Throttle`."""
    logger = logging.getLogger(name)
    logger.addFilter(Throttle())
    return logger
