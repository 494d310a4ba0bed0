"""The actors of one class on one member. They start on their first message, and stop when they are idle or move.

Messages do not pass through this module. A sender asks once where a key runs, and then calls that activation like any
other actor. With a grant (`clusterkit.services.keyed.grants`) it need not even ask.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from functools import partial
from heapq import nsmallest
from itertools import islice
from typing import Any, Literal, NamedTuple

from clusterkit.base.contexts import contextmanager
from clusterkit.base.foreign_errors import printable
from clusterkit.base.text import one_line
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import call
from clusterkit.core.actors.running.host import Host
from clusterkit.core.actors.running.process import Process, process_of
from clusterkit.core.actors.running.stop_policy import Phase
from clusterkit.core.actors.running.stopping import join_all
from clusterkit.core.actors.signals import ENDS_ALL, NORMAL, SHUTDOWN, reason_text
from clusterkit.core.kernel.mailbox import Mailbox
from clusterkit.core.kernel.request import Request
from clusterkit.core.kernel.turns import cycle_text
from clusterkit.core.values.payload import decode
from clusterkit.errors import CallCycle, GivenUp, NoQuorum, StateUnreadable
from clusterkit.runtime import Tasks, now, on_beat, paced
from clusterkit.services.keyed.alarms.check import AlarmCheck
from clusterkit.services.keyed.alarms.clock import AlarmClock, Sleepers
from clusterkit.services.keyed.alarms.listing import AlarmListing
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.model.crashes import CrashHistory
from clusterkit.services.keyed.model.options import ActorOptions
from clusterkit.services.keyed.model.views import UNSETTLED, view_of
from clusterkit.services.keyed.placement.handover import KeyHandover
from clusterkit.services.keyed.placement.owners import ActorOwners
from clusterkit.services.keyed.running.activation import Activation, ClassContext, Confirmed
from clusterkit.services.keyed.running.shared import SharedActivation, key_locks
from clusterkit.services.keyed.running.usage import Usage
from clusterkit.services.keyed.state.actor_state import Persistence
from clusterkit.services.keyed.state.cache_lease import CacheLease
from clusterkit.services.keyed.state.saving import TaskSaves, Warnings
from clusterkit.services.keyed.state.storage import shown_key
from clusterkit.services.store.sql.database import database_of

logger = logging.getLogger("clusterkit.actors")

Location = tuple[Literal["here", "elsewhere", "ending", "full", "late"], str]
"""Where a key runs. "here" comes with the name of its activation, and "elsewhere" with the name of its owner.

No member sends "late": it stands for an answer that did not come in time."""

NOTICES = "clusterkit.starts."
"""This prefix and the name of a class are the address of its start notices (`clusterkit.services.keyed.grants`)."""
NUMBERS = 10_000  # in one grant

_SWEEP = 5.0  # maximum seconds between two searches for idle actors
_DATABASE_CHECK = 0.5  # seconds between two looks at whether the database can be used
_BATCH = 200  # actors that stop in one iteration of the loop
_MANY = 1_000  # with more running actors, an actor that was started only for overdue alarms stops right after them
_MAX_ALIASES = 128  # of one activation; further senders ask for its name
_ASKS_AGAIN = 0.25  # seconds within which a sender that still waits for a key asks again
_YOUNG = 1.0  # seconds that a new actor is kept for its first message
_SPARE = 0.05  # the fraction of a limit that is freed in one go, because finding the oldest actors scans them all


class StartNotice(NamedTuple):
    """A sender's notice that starts the actor of a key (`clusterkit.services.keyed.grants`). It travels as a list."""

    key: str
    number: int
    """The number of the activation, which the sender has taken from its grant."""
    epoch: int
    """The owner's epoch in which it gave that grant."""
    absences: int
    """How often the sender has seen the owner stop being a holder."""
    confirmation: str | None
    """The sender's `SnapshotStore.confirmation` for the key."""


class ClassHolder(GenServer):
    """Runs the keys that this member owns, and answers requests from senders and other holders."""

    mailbox = Mailbox(65_536)

    def __init__(
        self,
        node: Host,
        name: str,
        options: ActorOptions,
        owners: ActorOwners,
        persistence: Persistence,
        *,
        has_alarms: bool,
    ) -> None:
        self._host = node
        self._name = name
        self._options = options
        self._owners = owners
        self._has_alarms = self._rings_alarms = has_alarms
        self._tasks = Tasks(f"handover/{node.kernel.id.name}", persistence.writers)

        self._listing = AlarmListing(node.kernel, persistence.store, owners, self._tasks)
        sleepers = Sleepers(self._wake, self._is_awake, self._rest)
        self.alarm_clock = AlarmClock(persistence.store, self._listing, owners, sleepers, options.max_overdue)
        """The clock that wakes this member's keys."""

        self._running: dict[str, Activation] = {}
        self._moving: set[str] = set()  # keys that run here and have another owner
        self._evicted: set[str] = set()  # keys that are stopping to make room
        self._aliases: dict[str, list[str]] = {}  # by key: the names that senders chose when it was already running
        self._last_number = 0  # of an activation or a grant
        self._alarm_tasks: list[asyncio.Task[None]] = []
        self._is_closed = False
        self._is_saving_first = False  # while set, a moving key stops only when a caller needs it
        self._crashes = CrashHistory()
        self._start_errors: dict[str, tuple[float, Exception]] = {}  # by key, with their times
        self._usage = Usage(self._running)

        # Processes that cannot reach this one may share its database, so the actors then need a lease and locks.
        self._activation: Callable[..., Activation] = Activation
        self._lease: CacheLease | None = None
        if (database := database_of(node)) is not None and options.save != "never":
            self._roster = database.roster
            self._lease = CacheLease(
                node.kernel, database, name, self._view, self._others_changed, postpones_saves=options.save == "after"
            )
            self._locks = key_locks(node.kernel, database, self._tasks)
            self._activation = partial(SharedActivation, self._lease, self._locks, name)
            persistence.store.gate = self._lease.gate

        self._check = AlarmCheck(node.kernel, persistence.store, self._listing, owners, self.alarm_clock, self._lease)
        self._handover = KeyHandover(node, owners, self._tasks, self._check.reload)
        self._context = ClassContext(
            options, persistence, self._handover, self.alarm_clock, self._check, TaskSaves(), Warnings(), self._moving
        )

        owners.on_change.append(self._holders_changed)
        node.kernel.inbound.handlers[NOTICES + name] = self._start_noticed

    async def init(self) -> None:
        """Start checking for idle actors and for alarms."""
        self.create_task(self._sweep())
        if self._lease is not None:
            self._tasks.spawn(self._lease.run(), "lease")
            self._tasks.spawn(self._follow_database(), "database")
        if self._has_alarms:
            self.create_task(self._context.task_saves.run())
        if self._rings_alarms:
            clock, check = self.alarm_clock, self._check
            loops = clock.run, clock.work_off_backlog, clock.tidy, check.run, check.watch_wall_clock
            self._alarm_tasks = [self.create_task(loop()) for loop in loops]

    async def _follow_database(self) -> None:
        while True:
            self._owners.note_database(is_usable=not self._roster.failure)
            await asyncio.sleep(on_beat(_DATABASE_CHECK))

    # -- requests from other nodes

    @call
    async def locate(self, key: str, waited: float, absences: int) -> Location:
        """Return where a key runs, and start it if this member owns it.

        Raises `GivenUp`, or the error of a start that failed in the ``waited`` seconds for which the sender has waited.
        ``absences`` is how often the sender has seen this member stop being a holder.
        """
        self._handover.note_absences(self.caller.peer.name, absences)
        if (failed := self._start_errors.get(key)) is not None and now() - failed[0] <= waited:
            raise failed[1].with_traceback(None)
        if not self._owners.is_mine(key):
            owner = self._owners.find(key)
            return "elsewhere", owner.name if owner else ""
        if (activation := self._activate(key)) is None:
            return "full", ""
        if not activation.mailbox.closing:
            return "here", activation.mailbox.shown
        if chain := self.caller.chain:  # the calling handler is waiting for that activation to stop
            if activation.turn in chain:
                raise CallCycle(cycle_text(activation.mailbox, chain), target=activation.mailbox.shown, chain=chain)
            self._host.kernel.deadlocks.note_wait(chain[-1], activation.mailbox, _ASKS_AGAIN)
        return "ending", ""

    @call
    async def locate_and_grant(self, request: list[Any]) -> list[Any]:
        """Return the result of `locate`, followed by a new grant's epoch and first number if a grant is due.

        A grant is due if the caller has none for the current epoch, and no other member can still be running this
        member's keys. The ``request`` has the arguments of `locate`, and then the epoch of the caller's grant.
        """
        key, waited, absences, epoch = request
        location = await self.locate(key, waited, absences)
        if epoch == self._handover.epoch or not self._handover.is_settled:
            return [*location]
        self._last_number += NUMBERS
        return [*location, self._handover.epoch, self._last_number - NUMBERS + 1]

    def _start_noticed(self, request: Request, _: object) -> None:
        """Make a key's actor reachable under the number that the sender of a `StartNotice` has chosen.

        The actor is started if necessary. The notice is ignored if its epoch is outdated, this holder is closed, or
        another member owns the key.
        """
        try:
            notice = StartNotice(*decode(request.args))
            key = notice.key
            self._handover.note_absences(request.peer.name, notice.absences)
            if notice.epoch != self._handover.epoch or self._is_closed or not self._owners.is_mine(key):
                return
            if (activation := self._running.get(key)) is None:
                self._start(key, notice.number, (notice.epoch, notice.confirmation))
            elif len(aliases := self._aliases.setdefault(key, [])) < _MAX_ALIASES:
                aliases.append(f"{shown_key(self._name, key)}#{notice.number}")
                self._host.kernel.add_alias(aliases[-1], activation.mailbox)
        except ENDS_ALL:
            raise
        except BaseException as error:  # noqa: BLE001 - the sender is refused, and gets the error from `locate`
            logger.debug("an actor of %s did not start on notice: %s", self._name, one_line(reason_text(error)))

    @call
    async def has_released(self, key: str) -> bool:
        """Return whether this member neither runs a key nor would start it."""
        if key in self._running:
            self._running[key].retire_if_moving()
        if self._owners.stands_in:  # the caller may stand in too, and then each would wait for the other
            return key not in self._moving
        return key not in self._running and not self._owners.is_mine(key)

    @call
    async def kill(self, key: str) -> bool:
        """Kill the actor of a key, even if another member owns it now. Return whether it was running here."""
        if (activation := self._running.get(key)) is None:
            return False
        logger.warning("%s is killed at the request of %s", shown_key(self._name, key), self.caller.peer.name)
        freeing = self._tasks.spawn(activation.free_key(), "kill")

        async def answer() -> bool:
            await asyncio.shield(freeing)  # the caller may give up
            return True

        return self.defer(self.caller, answer())

    @call
    async def weights(self, absences: int) -> list[int] | None:
        """Return the weights of this member and of the caller as holders, or None while keys are moving from here."""
        caller, weight = self.caller.peer.name, self._owners.weight
        self._handover.note_absences(caller, absences)
        return None if self._moving else [weight(self._host.kernel.id.name), weight(caller)]

    @call
    async def reload(self) -> None:
        """After a backup import, reload the alarms and make running actors compare their state with the store."""
        self._handover.begin_epoch()
        self._check.doubt()

    @call
    async def keys_with_alarms(self, places: list[str]) -> list[str] | None:
        """List the alarms at some positions on the hash ring for another holder (`services.keyed.alarms.listing`)."""
        if self._is_closed or self._host.kernel.links.leaving:  # nothing would cancel the listing
            return None
        return self.defer(self.caller, self._listing.keys_at(places))

    @call
    async def notices_until(self, request: list[Any]) -> list[list[Any]] | None:
        """List the notices of alarms for another holder. ``request`` is a Unix time and positions on the hash ring."""
        if self._is_closed:
            return None
        return self.defer(self.caller, self._listing.notices_at(*request))

    @call
    async def is_watching_alarms(self) -> bool:
        """Tell a new holder that it may trust the coverage of the notices, since every holder writes notices."""
        return True  # previous_release: alarm witness

    @call
    async def report(self, limit: int) -> dict[str, Any]:
        """Describe this member's busiest actors, and the keys that are blocked because they keep crashing."""
        given_up = [
            {"key": key, "crashes": crash.times, "reason": crash.reason, "seconds": crash.at + crash.pause - now()}
            for key, crash in self._crashes.given_up(now()).items()
        ]
        return {**self._usage.report(limit, now()), "given_up": given_up[:limit], "blocked": len(given_up)}

    # -- starting

    def _activate(self, key: str) -> Activation | None:
        """Return the actor of a key, and start it if necessary. Return None if there is no room for it."""
        if (activation := self._running.get(key)) is not None:
            return activation
        self._last_number += 1
        return self._start(key, self._last_number, None)

    def _start(self, key: str, number: int, confirmed: Confirmed | None) -> Activation | None:
        shown = shown_key(self._name, key)
        if (crash := self._crashes.blocking(key, now())) is not None:
            if crash.is_unreadable:
                raise StateUnreadable(crash.reason)
            left = crash.at + crash.pause - now()
            raise GivenUp(
                f"{shown} has crashed {crash.times} times ({crash.reason}): it may start again in {left:.1f} s"
            )
        if not self._make_room(1):
            return None
        actor = self._context.persistence.schema.new()
        actor.key = key
        make = partial(self._activation, self._context, key, shown, confirmed)
        run = self._host.spawn(actor, f"{shown}#{number}", parent=process_of(self), on_end=self._ended, make=make)
        assert isinstance(run, Activation)
        self._running[key] = run
        return run

    def _wake(self, key: str) -> bool:
        if not self._rings_alarms:
            return False
        try:
            activation = self._activate(key)
        except GivenUp, StateUnreadable:  # reported when it happened; the clock rings again
            return False
        except Exception as error:  # noqa: BLE001 - from the user's factory
            self._context.warnings.log(
                "wake", "", f"an alarm cannot start {shown_key(self._name, key)}: {reason_text(error)}"
            )
            return False
        if activation is not None:
            activation.wake()
        return True

    def _is_awake(self, key: str) -> bool:
        return (activation := self._running.get(key)) is not None and activation.is_awake

    def _rest(self, key: str) -> None:
        """Stop an actor that has only handled alarms, if many actors are running.

        With 100,000 running actors, each garbage collection takes seconds.
        """
        if len(self._running) > _MANY and (run := self._running.get(key)) is not None and run.has_only_rung:
            run.retire(NORMAL)

    def _make_room(self, wanted: int) -> bool:
        """Stop the actors that have been idle longest until ``wanted`` more fit. Return whether they fit."""
        limit = self._options.max_actors
        if self._options.max_memory is not None:
            limit = min(limit, max(1, self._options.max_memory // self._usage.average_memory()))
        if (excess := len(self._running) - len(self._evicted) + wanted - limit) <= 0:
            return True
        young = now() - _YOUNG
        idle = (run for run in self._running.values() if run.is_idle and (run.handled or run.born < young))
        oldest = nsmallest(excess + int(limit * _SPARE), idle, key=lambda run: (run.has_timers, run.since))
        for activation in oldest:
            self._evicted.add(activation.key)
            activation.retire(NORMAL)
        return len(oldest) >= excess

    # -- stopping

    async def _sweep(self) -> None:
        """Keep stopping idle actors, and forgetting old failures."""
        while True:
            await asyncio.sleep(on_beat(max(0.01, min(self._options.idle_timeout / 4, _SWEEP))))
            time = now()
            oldest = time - self._options.idle_timeout
            self._retire((run for run in [*self._running.values()] if run.since <= oldest and run.is_idle), NORMAL)
            await self._usage.sample(time)
            self._make_room(0)
            self._crashes.forget_old(time)
            self._start_errors = {key: fail for key, fail in self._start_errors.items() if time < fail[0] + _SWEEP}

    def redefine(self, schema: Schema, defaults: bytes) -> None:
        """Stop the running actors as if they moved, so that they start again with a new definition of their class."""
        persistence = self._context.persistence._replace(schema=schema, defaults=defaults)
        self._context = self._context._replace(persistence=persistence, warnings=Warnings())
        self._crashes, self._start_errors = CrashHistory(), {}
        for activation in [*self._running.values()]:
            activation.retire(SHUTDOWN, grace=self._options.move_timeout)

    def _holders_changed(self, name: str) -> None:
        self._check.holder_changed()
        self._handover.begin_epoch(name)
        if name == self._host.kernel.id.name or name not in self._owners.holders:
            self._check.reload()  # for other changes, when the members have settled
        if self._host.kernel.id.name in self._owners.holders:
            self._moving.update(key for key in self._running if not (key in self._moving or self._owners.is_mine(key)))
        else:
            self._moving.update(self._running)
        if not self._is_saving_first:
            self._retire(iter(self._list_moving()), SHUTDOWN)
        if self._lease is not None:
            self._lease.view_changed()

    def _list_moving(self) -> list[Activation]:
        return [run for key, run in self._running.items() if key in self._moving]

    def _view(self) -> str | None:
        """Return this member's view for `clusterkit.services.keyed.model.views`.

        That is `UNSETTLED` while keys are moving from here, and otherwise None if this member is not a holder.
        """
        if self._moving:
            return UNSETTLED
        holders = self._owners.holders
        return view_of(holders.values()) if self._host.kernel.id.name in holders else None

    def _others_changed(self, has_one_left: bool) -> None:
        """Stop trusting the states in memory, because other processes may have changed any key."""
        self._handover.epoch += 1
        self._check.lease_changed()
        if has_one_left:
            self._check.reload()
        for activation in list(self._running.values()) if self._options.save == "after" else ():
            activation.saver.save_early()

    def _retire(self, activations: Iterator[Activation], reason: str) -> None:
        """Stop actors in batches, one per loop iteration. Stopping 20,000 in one go would block it for a second."""
        batch = list(islice(activations, _BATCH))
        for activation in batch:
            activation.retire(reason, grace=self._options.move_timeout)
        if len(batch) == _BATCH:
            self._host.kernel.loop.call_soon(self._retire, activations, reason)

    def _ended(self, process: Process, reason: object) -> bool:
        assert isinstance(process, Activation)
        del self._running[process.key]
        for alias in self._aliases.pop(process.key, ()):
            self._host.kernel.remove_alias(alias)
        if self._lease is not None and self._moving == {process.key}:
            self._lease.view_changed()
        self._moving.discard(process.key)
        self._evicted.discard(process.key)
        self.alarm_clock.note_stopped(process.key)
        fault = self._fault(process, reason)
        if fault is None or fault is not process.alarm_error:
            process.release(restarted=fault is not None and self._count_crash(process.key, fault))
            return True
        process.release(restarted=True)  # the alarm has its own backoff, so it never blocks its key
        if process.state.failure is None and not self._is_closed:
            process.set_alarm_clock()  # it may have rung for another alarm while this activation was stopping
        return True

    def _fault(self, activation: Activation, reason: object) -> BaseException | None:
        """Return the error of a stopped activation, if the actor caused it."""
        if (error := activation.start_error) is not None:
            self._start_errors[activation.key] = now(), error
            if isinstance(error, NoQuorum):
                return None
            who = activation.mailbox.shown, one_line(reason_text(error))
            logger.error("%s cannot start: %s", *who, exc_info=printable(error), extra=activation.log_fields)
            return error
        if (failure := activation.state.failure) is not None and failure.reason == "invalid":
            return failure
        return reason if isinstance(reason, BaseException) else None

    def _count_crash(self, key: str, error: BaseException) -> bool:
        """Count a crash, and return whether the key may restart immediately."""
        is_unreadable = isinstance(error, StateUnreadable)
        reason = str(error) if is_unreadable else reason_text(error)
        return not self._crashes.add(key, reason, now(), is_unreadable=is_unreadable).pause

    @property
    def actor_class(self) -> type[GenServer]:
        """The class of the actors."""
        return self._context.persistence.schema.cls

    @property
    def running_keys(self) -> int:
        """The number of running actors."""
        return len(self._running)

    @contextmanager
    def saving_first(self) -> Iterator[None]:
        """Stop holding keys when the ``with`` block begins, but stop the keys' idle actors only when the block ends."""
        self._is_saving_first = True
        try:
            self._owners.announce(holds=False)
            yield
        finally:
            self._is_saving_first = False
            self._retire(iter(self._list_moving()), SHUTDOWN)

    async def save_postponed(self) -> None:
        """Write the changes that ``save="after"`` has postponed."""
        if self._options.save == "after":
            unsaved = [run for run in self._running.values() if run.saver.machine.has_timer or run.state.is_saving]
            written: asyncio.Queue[object] = asyncio.Queue()
            async for run in paced(unsaved):
                run.saver.save_early()
                run.state.when_saved(written.put_nowait)  # `flush` would also wait for the later writes of a task
            for _ in unsaved:
                await written.get()

    async def hand_over(self, deadline: float) -> None:
        """Stop holding keys, and wait until their actors have saved and stopped."""
        self._owners.announce(holds=False)
        await join_all([*self._running.values()], deadline)

    def stop_alarms(self) -> None:
        """Stop firing alarms, and leave them to the next holder.

        This also applies to the keys that a closing node starts again after handing them over.
        """
        self._rings_alarms = False
        for task in self._alarm_tasks:
            task.cancel()

    async def cancel_late(self) -> None:
        """Cancel the moving actors that have not stopped by the deadline of `hand_over`."""
        late = [run for run in self._list_moving() if run.phase is not Phase.KILLED]
        if late:
            keys = one_line(", ".join(f"{run.key!r:.80}" for run in late[:5]))
            text = "%d actors of %s did not stop in time, and are cancelled (keys: %s). Raise Config.drain_timeout"
            logger.warning(text, len(late), self._name, keys)
        async for activation in paced(late):
            activation.state.save_captured()  # its turn to stop may not have come
            activation.kill()

    async def aclose(self) -> None:
        """Cancel the actors that are still running, and all their background tasks."""
        if not self._is_closed:
            self._is_closed = True
            self._owners.on_change.remove(self._holders_changed)
            self._handover.close()
        await self.cancel_late()
        self.alarm_clock.close()
        await self._tasks.aclose()
        await self._context.persistence.writers.aclose()
        if self._lease is not None:
            await asyncio.gather(self._lease.aclose(), self._locks.aclose())
