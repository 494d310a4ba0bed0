"""`LockSession`: how a node proves that it is alive. All its locks are held, and all its requests wait, through one session.

A session is a register that its node changes every `RENEW` of the lease. Whoever finds it free knows that the session has
ended. Only one that nobody used begins again, so a node that takes a lock now and then needs one register. The times are
explained in `clusterkit.locks.lease`.
"""

import asyncio
import logging
from collections.abc import Callable
from math import inf

import msgpack

from clusterkit.errors import ClusterError
from clusterkit.forks import give_up_in_children
from clusterkit.locks.lease import HOLD, RENEW
from clusterkit.locks.registers import Registers, Versioned
from clusterkit.runtime import Tasks, entropy, is_simulated, now, until, waking_time

logger = logging.getLogger("clusterkit.locks")

FAILURES = (ClusterError, OSError, TimeoutError)
"""What the methods of `Registers` raise: the change may have been made."""
_IDLE = 2.0  # leases without any lock after which a session ends
_ATTEMPT = 0.25  # of a lease, for one renewal: an answer may be lost
_RETRY = 0.02  # of a lease, after a failure


def register_of(session: str) -> str:
    """Return the key of a session's register."""
    return f"session/{session}"


def lease_of(value: bytes) -> float:
    """Return the lease of a session in seconds, from the value of its register."""
    lease: float = msgpack.unpackb(value)
    return lease


class LockSession:
    """A session of this node. ``on_end`` is called, once, when it can hold no locks any more."""

    def __init__(
        self,
        node: str,
        registers: Registers,
        lease: float,
        on_end: Callable[["LockSession"], object],
        former: str = "",
    ) -> None:
        self.id = former or f"{node}/{entropy(8).hex()}"
        self.is_reusable = False
        """Whether it ended unused: no record has a request of it, and no change of its register is on its way."""
        self.lost = ""
        """Why it has ended; empty while it has not."""
        self.uses = 0
        """How many requests hold a lock or wait for one through it."""
        self.unused = asyncio.Event()
        """Set while there are none."""
        self.unused.set()
        self._key = register_of(self.id)
        self._value: bytes = msgpack.packb(lease)
        self._registers = registers
        self._lease = lease
        self._on_end = on_end
        self._seen = Versioned(0, None)
        self._sent = 0.0  # when the last confirmed renewal was sent
        self._used = 0.0  # when it was last known to be in use
        # The clock of a loop may stand still while the machine is suspended: the locks go to others in that time.
        self._clock = asyncio.get_running_loop().time if is_simulated() else waking_time
        self._deadline = -inf  # on that clock
        self._timer: asyncio.TimerHandle | None = None
        give_up_in_children(self)

    def give_up(self) -> None:
        """Count as lost in a forked child."""
        self.lost = "it belongs to the process that forked this one"

    @property
    def is_valid(self) -> bool:
        """Whether no other node can have ended it yet. Can be asked in any thread."""
        return not self.lost and self._clock() < self._deadline

    def use(self) -> None:
        """Count a new request."""
        self.uses += 1
        self.unused.clear()

    def unuse(self) -> None:
        """Count the end of a request."""
        self.uses -= 1
        if not self.uses:
            self.unused.set()

    async def begin(self, tasks: Tasks) -> None:
        """Begin, and renew it from then on."""
        try:
            await self._enter()
        except BaseException:
            tasks.spawn(self.release(), "failed session")
            raise
        self._check()
        tasks.spawn(self._renew(), "session")

    async def _enter(self) -> None:
        await until(now() + self._lease, self._registers.begin(self.id))
        self._seen = await until(now() + self._lease, self._registers.read(self._key))
        self._sent = self._used = sent = now()
        began = self._clock()
        _, self._seen = await until(sent + self._lease * HOLD, self._change(self._value))
        if self._seen.value != self._value:
            raise ClusterError(f"the register of the new session {self.id} was changed by another node")
        self._deadline = began + self._lease * HOLD

    async def _change(self, value: bytes | None) -> tuple[bool, Versioned]:
        return await self._registers.change(self._key, self._seen, value, durable=False)

    async def _renew(self) -> None:
        while not self.lost:
            await asyncio.sleep(self._sent + self._lease * RENEW - now())
            if not self.is_valid:  # the machine was suspended, and the timer does not know it
                self._check()
                return
            if self.uses:
                self._used = now()
            elif now() > self._used + self._lease * _IDLE:
                self.end("idle")
                self.is_reusable = await self.release()
                return
            sent, began = now(), self._clock()
            try:
                changed, self._seen = await until(sent + self._lease * _ATTEMPT, self._change(self._value))
            except FAILURES as error:
                logger.debug("session %s was not renewed: %s", self.id, error)
                await asyncio.sleep(self._lease * _RETRY)
                continue
            if self._seen.value is None:
                self.end("another node took its locks over, because it was silent for too long")
            elif changed and self.is_valid:  # else a renewal that seemed to fail was made late: the next one counts
                self._sent, self._deadline = sent, began + self._lease * HOLD

    def _check(self) -> None:
        """Give up at the deadline, unless it has moved."""
        if self.is_valid:
            self._timer = asyncio.get_running_loop().call_later(self._deadline - self._clock(), self._check)
        elif not self.lost:
            late = self._clock() - self._deadline
            stopped = f", and then ran {late:.1f} s late" if late > self._lease * RENEW else ""
            self.end(f"it could not renew its lease of {self._lease:g} s in time{stopped}")

    def end(self, reason: str) -> None:
        """Hold no locks any more."""
        if not self.lost:
            self.lost = reason
            if self._timer is not None:
                self._timer.cancel()
            self._on_end(self)

    async def release(self) -> bool:
        """Let others see at once that the session has ended. If that fails, return False: they see it after its lease."""
        try:
            while self._seen.value is not None:
                _, self._seen = await until(now() + self._lease, self._change(None))
            await until(now() + self._lease, self._registers.end(self.id))
        except FAILURES as error:
            logger.debug("the end of session %s was not announced: %s", self.id, error)
            return False
        return True
