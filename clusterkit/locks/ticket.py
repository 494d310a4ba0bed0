"""`Ticket`: a node's local state for one of its own lock requests."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from clusterkit.errors import StateError
from clusterkit.locks.record import LockRecord
from clusterkit.locks.registers import Versioned
from clusterkit.locks.session import LockSession


class Ticket:
    """One request for a lock. It holds the lock from the moment `LockClient.enter` returns it.

    ``earlier`` is another request of this node for the same lock.
    """

    def __init__(self, key: str, number: int, session: LockSession, earlier: "Ticket | None" = None) -> None:
        self.key = key
        self.number = number
        self.session = session
        self.token = 0
        """Higher than the token of every earlier holder."""
        self.lost = ""
        """Why the lock was lost; empty while it is held."""
        self.on_loss: Callable[[], object] | None = None
        """Called when the lock is lost."""
        self.seen: Versioned = earlier.seen if earlier else Versioned(0, None)
        """The latest known state of the register."""
        self.turn: asyncio.Lock = earlier.turn if earlier else asyncio.Lock()
        """Held while a request of this node is added to the record, or removed."""
        self.undone: int = earlier.undone if earlier else 0
        """The highest token that may have been given out in changes which a failover has undone."""
        self.news = asyncio.Event()
        self.is_recorded = False  # it may be in the record
        self.is_waiting = True
        self.held_since = 0.0  # loop time
        self.is_leaving = False  # its block has finished

    @property
    def is_held(self) -> bool:
        """Whether no other node can have taken the lock over yet."""
        return not self.lost and self.session.is_valid

    def look(self, seen: Versioned, *, is_queued: bool = False) -> None:
        """Update the known state of the register. Wake the request, unless it is still in the queue."""
        if seen.version > self.seen.version:
            self.seen = seen
            if not is_queued:
                self.news.set()

    def go_back(self, seen: Versioned) -> None:
        """Replace the known state of the register, which a failover has undone."""
        with suppress(StateError):
            self.undone = max(self.undone, LockRecord.unpack(self.seen.value).next_token(self.seen.version) - 1)
        self.seen = seen
        self.news.set()

    def record(self) -> LockRecord:
        """Return the known record, such that it gives out no undone token again. Raises `StateError`."""
        record = LockRecord.unpack(self.seen.value)
        return record.with_tokens_above(self.undone, self.seen.version) if self.undone else record

    def lose(self, reason: str) -> None:
        """Lose the lock, or the place in the queue."""
        if not self.lost:
            self.lost = reason
            self.news.set()
            if self.on_loss is not None:
                self.on_loss()
