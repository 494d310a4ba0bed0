"""A worker's lease in the store, and the cluster-wide concurrency limits that depend on it.

The lease is a key that expires after `Config.lock_lease` seconds unless the worker renews it. It proves that the worker is
alive even to members that cannot reach it, and lists the jobs and schedules of its code.

Rules for limits:

- An attempt starts only after its token is in the list of its limit, which never has more tokens than the limit.
- Others remove a token only after they have seen that its worker has no lease.
- A worker that cannot renew its lease cancels its limited attempts before the lease can have expired.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import filterfalse

from clusterkit.errors import ClusterError, Conflict
from clusterkit.jobs.records import FORMAT, LIMIT, WORKER, WorkerRecord, dump_worker, load_holders, worker_of
from clusterkit.runtime import now, until
from clusterkit.store.store import Store

logger = logging.getLogger("clusterkit.jobs")

RETRY = 0.25  # seconds before a failed write is repeated
_RENEW = 0.25  # of the duration
_TRUSTED = 0.75  # of the duration; the rest allows for clock drift and for cancelled jobs to end


class Lease:
    """The lease of one worker. ``on_lapse`` is called when it can no longer be trusted."""

    def __init__(self, store: Store, worker: str, duration: float, on_lapse: Callable[[], None]) -> None:
        self.worker = worker
        self.record = WorkerRecord({}, {})
        """Call `publish` after changing it."""
        self.interval = duration * _RENEW
        self.valid = asyncio.Event()
        self.lapses = 0
        self.turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """By job name: the attempts of one worker change a limit in turn, instead of conflicting."""
        self._store = store
        self._duration = duration
        self._on_lapse = on_lapse
        self._changed = asyncio.Event()
        self._writing = asyncio.Lock()  # so that an older record does not replace a newer one
        self._timer: asyncio.TimerHandle | None = None
        self._trusted_until = 0.0

    def publish(self) -> None:
        """Renew the lease now, with the current record."""
        self._changed.set()

    def is_unbroken(self, lapses: int) -> bool:
        """Return whether the lease has been valid without a gap since `lapses` had this value."""
        return self.lapses == lapses and now() < self._trusted_until

    async def keep(self) -> None:
        """Renew the lease until cancelled."""
        is_failing = False
        try:
            while True:
                self._changed.clear()
                try:
                    await self.renew()
                    is_failing = False
                except ClusterError as error:
                    if not is_failing:
                        logger.warning("worker %s cannot renew its lease, and keeps trying: %s", self.worker, error)
                    is_failing = True
                with suppress(TimeoutError):
                    await until(now() + (RETRY if is_failing else self.interval), self._changed.wait())
        finally:
            if self._timer is not None:
                self._timer.cancel()

    async def renew(self) -> None:
        """Write the lease with the current record. Raises the errors of the store."""
        async with self._writing:
            sent = now()
            await self._store.put(WORKER + self.worker, dump_worker(self.record), ttl=self._duration)
        if self._timer is not None:
            self._timer.cancel()
        if (
            self.valid.is_set() and now() >= self._trusted_until
        ):  # the process was paused, and the timer has not run yet
            self._lapse()
        self._trusted_until = sent + self._duration * _TRUSTED
        self._timer = asyncio.get_running_loop().call_at(self._trusted_until, self._lapse)
        self.valid.set()

    def _lapse(self) -> None:
        self.valid.clear()
        self.lapses += 1
        self._on_lapse()

    async def give_up(self) -> None:
        """Delete the lease, after `keep` has ended."""
        await self._store.delete(WORKER + self.worker)


class ClusterLimit:
    """The slots of one job name. Its methods raise the errors of the store, and may be repeated."""

    def __init__(self, store: Store, name: str, limit: int, turn: asyncio.Lock) -> None:
        self._turn = turn
        self._store = store
        self._key = LIMIT + name
        self._limit = limit

    async def acquire(self, token: str) -> bool:
        """Take a slot if one is free, or if its holder has no lease."""
        holders = await self._add(token, set())
        if token not in holders:
            gone = {
                worker
                for worker in dict.fromkeys(map(worker_of, holders))
                if not (await self._store.item(WORKER + worker)).exists
            }
            if gone:
                holders = await self._add(token, {holder for holder in holders if worker_of(holder) in gone})
        return token in holders

    async def _add(self, token: str, expired: set[str]) -> list[str]:
        def add(holders: list[str]) -> list[str] | None:
            kept = [holder for holder in holders if holder not in expired]
            return [*kept, token] if token not in kept and len(kept) < self._limit else None

        return await self._change(add)

    async def release(self, token: str) -> None:
        """Give a slot back. It always writes, so that an `acquire` whose outcome is unknown cannot take effect later."""
        await self._change(lambda holders: [holder for holder in holders if holder != token])

    async def free(self, is_abandoned: Callable[[str], bool]) -> None:
        """Give back the slots of the tokens that meet a condition."""
        await self._change(lambda holders: list(filterfalse(is_abandoned, holders)))

    async def _change(self, decide: Callable[[list[str]], list[str] | None]) -> list[str]:
        """Replace the holders by what ``decide`` returns, unless that is None. Return the holders afterwards."""
        async with self._turn:
            while True:
                item = await self._store.item(self._key)
                holders = load_holders(self._key, item.value)
                if (changed := decide(holders)) is None:
                    return holders
                with suppress(Conflict):
                    await self._store.put(self._key, [FORMAT, *changed], version=item.version)
                    return changed
