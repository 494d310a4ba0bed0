"""Decides when the actors of one class may trust their states in memory, if these are kept in a database.

Gossip cannot decide that: a process that has just started, or is behind a firewall, changes the same rows. So each
*holder*, a node that runs actors of the class, has an entry in one register in the database. Reading the register gives
the holder a lease of `LEASE` seconds. `clusterkit.services.keyed.model.views` explains views and generations.

Rules:

- A holder starts a handler, and acknowledges a write, only if it has found its own entry in a read whose lease had not
  ended when the message arrived or the write finished. A lease counts from the start of its read. So with a distant
  database, a read that is still under way when the message arrives may be enough.
- While the holders agree, an actor compares its state with the database once in each generation. Otherwise it does so
  for each message (`clusterkit.services.keyed.running.shared`).
- A holder that sees a new barrier first waits until all earlier leases have expired. So removing the entry of a silent
  holder is safe even if that holder is alive: it adds its entry again before it does anything else.

After a message, the holder keeps its lease valid for `_BUSY` seconds, so that the next message need not wait. That
takes fifty reads. So if reads are quick, the holder lets the lease lapse, and the next message waits for its own read.

A process that writes states without holding the class has no entry. The change log shows its writes, so these are
noticed within a lease.

`LEASE` cannot grow with the distance to the database: a holder that joins unseen waits only for its own `LEASE`.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from math import inf

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ClusterError, NoQuorum, UsageError
from clusterkit.runtime import now, on_beat, wait_for_event, waking_time
from clusterkit.services.keyed.model.views import ViewEntry, Views
from clusterkit.services.keyed.state.storage import SHARE, STATES
from clusterkit.services.locks.database import DatabaseRegisters
from clusterkit.services.locks.lease import RENEW, Observer
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.store.protocol.operations import Outcome
from clusterkit.services.store.routing.pending import OnOutcome
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.plan import REGISTER
from clusterkit.services.store.sql.polls import WRITER, Polled

logger = logging.getLogger("clusterkit.actors")

LEASE = 0.1  # seconds; also the pause of all actors of a class when its holders change
_WAIT = 1.1 * LEASE  # allows for clocks that differ in speed
_BUSY_POLL, _IDLE_POLL = 0.4 * LEASE, 1.0  # seconds from the start of one read to the next
_BUSY = 2.0  # seconds after the last message for which the lease is kept valid
_BUSY_IF_QUICK = 0.2 * LEASE  # replaces `_BUSY` while a message can afford to wait for a read
_QUICK_READ = 0.002  # seconds: a message can afford that if reads usually take less
_SLOW_READ = 0.02  # seconds, with the wait for its turn: a single such read shows a busy event loop or database
_CLOSE = 0.5  # seconds to remove the entry


class CacheLease:
    """The lease of one holder. ``view()`` returns its view, or None while it runs no keys.

    ``on_change`` is called when the states in memory may be outdated. Its argument is True if a holder has left, even
    a holder that came and went between two reads. A holder that ``postpones_saves`` must save its answered changes at
    each such call, so it always keeps reading after a message.
    """

    def __init__(
        self,
        kernel: Kernel,
        database: Database,
        name: str,
        view: Callable[[], str | None],
        on_change: Callable[[bool], object],
        *,
        postpones_saves: bool,
    ) -> None:
        self.is_agreed = False
        """Whether all holders had this holder's view at the last read."""
        self.era: bytes | None = None
        """The `Views.era` of the last lease."""

        self._database = database
        self._registers = DatabaseRegisters(database)
        self._name = name
        self._key = f"views/{name}"
        self._me = self._registers.label(kernel.id)
        self._entry = ViewEntry("", database.new_request()[:WRITER], kernel.config.lock_lease)
        self._timeout = SHARE * kernel.config.call_timeout
        self._view = view
        self._on_change = on_change

        self._views = Views()
        self._leased = b""  # the generation of the last lease
        self._observer = Observer()
        self._valid_until = self._ready_at = -inf  # on a clock that continues while the machine is suspended
        # On the same clock. Until `_listed_until`, no other holder acts as if this holder's entry were gone.
        self._used_at = self._listed_until = -inf
        self._is_listed = False  # whether its entry has stayed in the register since it had a lease
        self._stamp: int | None = None  # up to which the change log has been checked
        self._epoch: bytes | None = None  # of the database; see `Database.epoch`
        self._failure = ""

        self._waiting: dict[asyncio.Future[None], float] = {}  # since when each has waited
        self._sent = -inf  # when the last read began
        self._is_due = asyncio.Event()
        self._postpones_saves = postpones_saves
        self._usual_read = inf  # seconds
        self._slow_at = -inf  # when a read last exceeded `_SLOW_READ`

    def is_exclusive(self) -> bool:
        """Return whether no other process can acknowledge a change of this holder's keys now."""
        self._used_at = time = waking_time()
        return self.is_agreed and time < self._valid_until

    def view_changed(self) -> None:
        """Note that this holder's view has changed. The lease ends until the register has the new view."""
        self.is_agreed, self._valid_until = False, -inf
        self._is_due.set()

    async def confirm(self) -> None:
        """Wait until this holder may start a handler or acknowledge a write. Raises `NoQuorum` and `StoreError`."""
        self._used_at = waking_time()
        if self._used_at >= self._valid_until:
            await self._next_read()

    def gate(self, callback: OnOutcome, outcome: Outcome | BaseException) -> None:
        """Pass the ``outcome`` of a write to ``callback`` as soon as the write may be acknowledged.

        That may need another read of the register. If that read fails, ``callback`` gets its error instead.
        """
        if isinstance(outcome, BaseException) or waking_time() < self._listed_until:
            callback(outcome)
        else:
            self._next_read().add_done_callback(lambda read: callback(read.exception() or outcome))

    def _next_read(self) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        self._waiting[read := loop.create_future()] = waking_time()
        timer = loop.call_later(self._timeout, self._time_out, read)
        read.add_done_callback(lambda _: timer.cancel())
        self._is_due.set()
        return read

    def _time_out(self, read: asyncio.Future[None]) -> None:
        _finish([read], NoQuorum(self._failure or f"database {self._database.url} did not answer in time"))

    async def run(self) -> None:
        """Keep reading the register, until cancelled."""
        while True:
            self._is_due.clear()
            self._waiting = {read: since for read, since in self._waiting.items() if not read.done()}
            earlier, pause = list(self._waiting), _BUSY_POLL
            is_busy = self._is_in_use()

            # A read serves those who waited before it began, and those who came later but within its lease.
            try:
                if not await self._refresh(is_busy=is_busy):
                    continue
                self._failure = ""
                _finish([*earlier, *(read for read, since in self._waiting.items() if since < self._valid_until)], None)
                pause += self._sent - waking_time()
            except ClusterError as error:
                self._failure = str(error)
                logger.debug("the holders of %s cannot be read: %s", self._name, error)
                if not isinstance(error, NoQuorum):  # otherwise each waits for its own timeout
                    _finish(earlier, error)

            if is_busy and pause > 0:  # otherwise the next read must not miss the batch of the other classes
                await wait_for_event(self._is_due, pause)
            if not (is_busy and self._is_in_use()):
                await wait_for_event(self._is_due, on_beat(_IDLE_POLL))

    def _is_in_use(self) -> bool:
        """Return whether the lease must be kept valid, because a message waits for it or has used it recently."""
        idle = waking_time() - self._used_at
        if idle < _BUSY_IF_QUICK or not all(read.done() for read in self._waiting):
            return True
        return idle < _BUSY and not self._may_lapse()

    def _may_lapse(self) -> bool:
        """Return whether the lease may be left to expire, because the next message can afford to wait for a read."""
        recently = waking_time() - _BUSY
        if self._postpones_saves or self._usual_read >= _QUICK_READ or self._slow_at > recently:
            return False
        # A request that uses several classes would wait once for each, whereas their regular reads share a statement.
        return not any(at > recently for name, at in self._database.lease_renewals.items() if name != self._name)

    def _note_renewal(self, asked: float, sent: float) -> None:
        """Record how long a read of the register has taken.

        The read was requested at the time ``asked``, and waited for its turn until ``sent``.
        """
        time = self._database.lease_renewals[self._name] = waking_time()
        # The estimate falls immediately and rises in small steps, so that it ignores a few slower reads.
        self._usual_read = min(time - sent, self._usual_read + _QUICK_READ / 8)
        if time - asked > _SLOW_READ:
            self._slow_at = time

    async def _refresh(self, *, is_busy: bool) -> bool:
        """Read the register, correct its entries if necessary, and renew the lease.

        Return False if the register has to be read again first.
        """
        states, asked = f"{STATES}{self._name}\0", waking_time()
        polled = await self._database.poll(REGISTER + self._key, states, self._stamp if is_busy else None)
        if is_busy:
            self._note_renewal(asked, polled.sent)
        former, self._epoch, self._sent = self._epoch, polled.epoch, polled.sent
        if former not in (None, self._epoch):  # a failover may have lost states and alarms
            self._on_change(True)

        sent, seen = polled.sent, Versioned(int(polled.register.version), polled.register.packed)
        views, view = Views.unpack(seen.value), self._view()
        self._note(views)
        self._is_listed &= self._me in views.entries
        if self._is_listed:  # so that a barrier does not hold up the writes of handlers that have run
            self._listed_until = sent + LEASE

        # No lease begins until the register has this holder's present view, and the last barrier has passed.
        if (wanted := self._corrected(views, view)) != views:
            is_written, _ = await self._registers.change(self._key, seen, wanted.pack(), durable=False)
            if is_written:
                self._note(wanted)
            return False
        if (pause := self._ready_at - sent) > 0:
            await asyncio.sleep(min(pause, _BUSY_POLL))
            return False
        if is_busy:
            self._check_writers(polled)
        if view != self._view():
            return False

        # The lease counts from when the read was sent. It is valid for handlers only if this holder is busy and has a
        # view.
        if self._leased != views.generation:  # a comparison that was made before the barrier had passed does not count
            self._leased = views.generation
            self._on_change(False)
        self.is_agreed, self._is_listed, self.era = views.is_agreed, view is not None, views.era
        self._listed_until = sent + LEASE
        self._valid_until = sent + LEASE if is_busy and view is not None else -inf
        return True

    def _corrected(self, views: Views, view: str | None) -> Views:
        entry = None if view is None else views.entries.get(self._me, self._entry)._replace(view=view)
        gone = []
        if entry is not None and any(other.view != view for other in views.entries.values()):
            gone = [
                label for label, other in views.entries.items() if label != self._me and self._is_gone(label, other)
            ]
            entry = entry._replace(renewal=int(now() / (entry.lease * RENEW)))
        return views.changed(self._me, entry, gone, self._database.new_request())

    def _is_gone(self, label: str, entry: ViewEntry) -> bool:
        return self._observer.is_silent(label, entry.renewal, entry.lease, now()) or self._registers.has_ended(label)

    def _note(self, views: Views) -> None:
        former, self._views = self._views, views
        if views.generation == former.generation:
            return
        self.is_agreed, self._valid_until = False, -inf
        if views.barrier != former.barrier:
            self._ready_at = waking_time() + _WAIT
        if views.is_agreed or former.is_agreed:  # nobody renews while they agree
            self._observer = Observer()
        self._on_change(not former.entries.keys() <= views.entries.keys() or former.entries == views.entries)

    def _check_writers(self, polled: Polled) -> None:
        """Call ``on_change`` if a process that is not in the register may have written since the last check."""
        if polled.writers is None or polled.writers - {entry.writer for entry in self._views.entries.values()}:
            self._on_change(False)
        self._stamp = polled.stamp

    async def aclose(self) -> None:
        """Remove this holder's entry if the database answers quickly. Call it after `run` and the actors have ended."""
        self._view, self._valid_until = lambda: None, -inf
        _finish(list(self._waiting), UsageError("the node was closed"))
        with suppress(ClusterError, TimeoutError):
            async with asyncio.timeout(_CLOSE):
                while self._me in self._views.entries:
                    await self._refresh(is_busy=False)


def _finish(reads: list[asyncio.Future[None]], error: Exception | None) -> None:
    for read in reads:
        if read.done():
            continue
        if error is None:
            read.set_result(None)
        else:
            read.set_exception(error)
