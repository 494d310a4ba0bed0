"""Repairs the locks of one node after a failover to a standby that lacked their last changes.

=====================================  ======================================================================
an acquisition was lost                the holder reads its locks as often as it renews, and loses this one
a release was lost                     after each failover, a node removes the requests that it no longer has
a request knows a state that was lost  it takes the older state from the next answer of the backend
=====================================  ======================================================================
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from clusterkit.runtime import in_batches, wall_time
from clusterkit.services.locks.record import LockRecord
from clusterkit.services.locks.registers import EPOCH, Registers, Versioned
from clusterkit.services.locks.session import FAILURES, LockSession, Ticket

_AT_ONCE = 100  # reads
_MAX_REGISTERS = 100_000  # that are searched for lost releases


def compare(known: Sequence[tuple[Ticket, Versioned]], answer: Versioned) -> None:
    """Reset requests to the backend's ``answer`` if a failover has undone the register state that they had seen.

    ``known`` has each request with the state that it had seen before the backend was asked.
    """
    for ticket, seen in known:
        if ticket.seen is seen and answer.version <= seen.version and answer != seen:
            ticket.go_back(answer)


class Audit:
    """Finds and repairs the changes of one node's locks that a failover of the database has undone.

    ``tickets`` holds the requests of the node's `clusterkit.services.locks.client.LockClient`, by key and number.
    ``read`` and ``change`` are that client's methods for accessing a register.
    """

    def __init__(
        self,
        registers: Registers,
        tickets: Mapping[str, Mapping[int, Ticket]],
        read: Callable[[str], Awaitable[Versioned]],
        change: Callable[..., Awaitable[tuple[bool, Versioned]]],
    ) -> None:
        self._registers = registers
        self._tickets = tickets
        self._read = read
        self._change = change
        self._epoch: bytes | None = None  # in which the releases were last checked

    async def prepare(self) -> bool:
        """Return whether the backend can lose changes in a failover, in which case the caller must start `run`.

        Call this before a session begins. The first call notes the backend's `EPOCH`, by which `run` detects a
        failover.
        """
        if self._epoch is None and getattr(self._registers, "may_go_back", False):
            self._epoch = (await self._read(EPOCH)).value
        return self._epoch is not None

    def known(self, key: str) -> list[tuple[Ticket, Versioned]]:
        """Return each request for a lock with the register state that it has last seen, for `compare`.

        The list is empty unless `prepare` has found that the backend can lose changes.
        """
        return [(ticket, ticket.seen) for ticket in self._tickets.get(key, {}).values()] if self._epoch else []

    async def run(self, session: LockSession, interval: float) -> None:
        """Check the locks every ``interval`` seconds until the session ends."""
        while True:
            await asyncio.sleep(interval)
            if session.lost:
                return
            with suppress(*FAILURES):
                await in_batches(_AT_ONCE, map(self._check_holders, list(self._tickets)))
                if (epoch := (await self._read(EPOCH)).value) not in (None, self._epoch):
                    keys = await self._registers.keys("", _MAX_REGISTERS)
                    await in_batches(_AT_ONCE, (self._release(session.id, key) for key in keys))
                    self._epoch = epoch

    async def _check_holders(self, key: str) -> None:
        """Revoke the lock ``key`` from each holder on this node whose request is missing from the lock's record.

        A holder whose request is back in the queue keeps the lock. The requests ahead of it were released, and the
        failover has lost only those releases.
        """
        if holders := [ticket for ticket in self._tickets.get(key, {}).values() if not ticket.is_waiting]:
            record = LockRecord.unpack((await self._read(key)).value)
            for ticket in holders:
                is_missing = record.place(ticket.session.id, ticket.number) is None and record.done is None
                if is_missing and ticket.is_recorded and not ticket.is_leaving:
                    ticket.lose("the database has lost it, probably in a failover to a lagging standby")

    async def _release(self, session: str, key: str) -> None:
        seen = await self._read(key)
        while session.encode() in (seen.value or b""):
            record = left = LockRecord.unpack(seen.value)
            wanted = {number for number, ticket in self._tickets.get(key, {}).items() if ticket.is_recorded}
            for entry in record.entries:
                if entry.session == session and entry.number not in wanted:
                    left = left.leave(session, entry.number, wall_time())
            if left == record:
                return
            _, seen = await self._change(key, seen, left, durable=False)
