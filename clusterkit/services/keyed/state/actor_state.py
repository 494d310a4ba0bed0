"""The state of one running actor. It is loaded once, and saved whenever a handler has changed it.

Rules:

- Each write is conditional on the version that was last read or written, so only one of two activations can save.
- Only one write is in flight at a time. The changes of all handlers that finish meanwhile share the next write.
- After a failed write there are no more writes. The actor stops, and the next activation starts from the stored state.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from clusterkit.base.contexts import contextmanager
from clusterkit.base.foreign_errors import name_of, text_of
from clusterkit.base.text import one_line
from clusterkit.errors import NoQuorum, NotSaved, StateUnreadable, StoreError, UsageError
from clusterkit.runtime import Tasks, wall_time
from clusterkit.services.keyed.fields.saved_values import is_same
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.model.notices import NO_NOTICES, RECORDED, plan_notices
from clusterkit.services.keyed.model.receipts import NO_RECEIPTS, Receipts
from clusterkit.services.keyed.model.snapshot import DELETED, ActorSnapshot, Alarm
from clusterkit.services.keyed.state.storage import SnapshotStore
from clusterkit.services.store.protocol.entries import from_fields
from clusterkit.services.store.protocol.operations import OK, Outcome
from clusterkit.services.store.routing.pending import report_to

logger = logging.getLogger("clusterkit.actors")

OnSaved = Callable[[NotSaved | None], object]


class Persistence(NamedTuple):
    """The objects that the states of all keys of a class share."""

    schema: Schema
    defaults: bytes
    """The packed fields of a new actor. A key that has only these is not saved, unless `Schema.chooses_values`."""
    store: SnapshotStore
    writers: Tasks


class Capture(NamedTuple):
    """A copy of an actor's state, with the fields packed, that can be written while the actor continues to run."""

    fields: bytes
    alarms: dict[str, Alarm]
    is_deleted: bool
    receipts: Receipts = NO_RECEIPTS

    def equals(self, other: "Capture") -> bool:
        """Return whether saving the two captures would give the same snapshot."""
        return is_same(self.fields, other.fields) and self[1:] == other[1:]


class ActorState:
    """The fields and alarms of one actor. ``written`` is called after each write, with the error if it failed.

    ``is_settled`` says that no other handler or task can be halfway through a change. Only then is a value refused that
    a load would change, because a temporary value must not fail another call under load.
    """

    receipts = NO_RECEIPTS
    on_capture: Callable[[Capture], Capture] | None = None  # adds the receipts of unanswered calls
    was_deleted = False  # whether the loaded snapshot had only the receipts of a deleted key
    _is_blank = False  # whether the key has nothing to save but receipts
    _expiring = -1  # snapshots up to this `ActorSnapshot.saves` are stored with a ttl
    _loaded: ActorSnapshot | None = None  # until `init` has succeeded: the state that it must not overwrite
    checks_attributes = True  # whether a public attribute that is not a field keeps the state from being saved

    def __init__(
        self,
        persistence: Persistence,
        actor: Any,
        key: str,
        shown: str,
        written: OnSaved,
        is_settled: Callable[[], bool],
    ) -> None:
        self.shown = shown
        self.moved_receipts = persistence.store.moved_receipts
        self.alarms: dict[str, Alarm] = {}
        self.failure: NotSaved | None = None
        self.is_deleted = False
        """Whether the next `save` deletes the snapshot."""

        # `saved` is the last snapshot that the store has confirmed. `_latest` is the newest one that has been
        # submitted, which may be in flight or wait for the next write.
        self.saved = self._latest = ActorSnapshot(0, persistence.defaults, persistence.schema.types, {})

        self._persistence = persistence
        self._actor = actor
        self._key = key
        self._written = written
        self._is_settled = is_settled

        self._version = ""
        self._notice: int | None = None  # `RECORDED` in the last snapshot that was read or passed to the store
        self._is_new = False  # whether the store was found to have no snapshot, and none has been submitted since

        self._attributes = 0  # how many attributes the actor had at the last save
        self._unknown: Mapping[str, Any] = {}
        self._types: Mapping[str, int] = persistence.schema.types

        self._captured: Capture | None = None  # newer than the latest snapshot, and not submitted yet
        self._deletes = False  # `is_deleted` when the latest snapshot was taken: a later handler may still crash
        self._writing: ActorSnapshot | None = None
        self._waiting: list[OnSaved] = []  # callbacks for the write in flight
        self._waiting_next: list[OnSaved] = []  # callbacks for the write after it
        self._flushed: asyncio.Event | None = None

    @property
    def is_saving(self) -> bool:
        """Whether a write is in flight."""
        return self._writing is not None

    async def load(self, confirmation: str | None = None) -> None:
        """Restore the actor's saved state. Raises `StateUnreadable` and `NoQuorum`.

        ``confirmation`` is passed to `SnapshotStore.read`.
        """
        schema = self._persistence.schema
        try:
            snapshot, self._version = await self._persistence.store.read(self._key, confirmation)
        except ValueError as error:
            raise self._unreadable(error) from error

        # The actor still has its initial values. If they are not the defaults, each new actor may get other values.
        if not schema.chooses_values and (initial := self.peek()) is not None:
            schema.chooses_values = not is_same(initial.fields, self._persistence.defaults)

        # A snapshot that has only receipts counts as no state.
        if snapshot is not None:
            self.receipts = snapshot.receipts
            if DELETED in snapshot.types:
                self.saved = self._latest = self.saved._replace(receipts=self.receipts)
                self.was_deleted = snapshot.types[DELETED] == 1
                snapshot, self._expiring = None, 0
        if snapshot is None:
            self._is_new = self._is_blank = True
            return

        try:
            fields, self._unknown, self._types = schema.load(self._actor, snapshot.fields, snapshot.types)
        except Exception as error:
            raise self._unreadable(error) from error
        self.saved = self._latest = snapshot._replace(fields=fields)
        self.alarms, self._notice = dict(snapshot.alarms), snapshot.types.get(RECORDED)

    def _unreadable(self, error: Exception) -> StateUnreadable:
        why = text_of(error) if isinstance(error, ValueError) else f"{name_of(error)}: {text_of(error)}"
        return StateUnreadable(f"the saved state of {self.shown} cannot be read, and is left unchanged: {why}")

    async def is_current(self) -> bool:
        """Return whether no other activation of this key has saved since this one did. Raises `NoQuorum`."""
        while await self.flush():
            version = self._version
            if await self._persistence.store.version(self._key) == version:
                return True
            if self._writing is None and self._version == version:  # otherwise this activation made the change
                break
        return False

    def save(self) -> bool:
        """Start saving any changes. Return True if everything is already saved."""
        if self.failure is not None:
            return False
        try:
            capture = self._capture()
        except Exception as error:  # noqa: BLE001 - packing runs the code of the user's types
            self._refuse_capture(error)
            return False
        return self._submit(capture)

    def capture(self) -> int:
        """Pack the current state and keep it for `save_captured`. Return the size of the packed fields in bytes.

        Return 0 if the state cannot be saved. In that case `failure` is set.
        """
        if self.failure is not None:
            return 0
        try:
            self._captured = self.check()
        except Exception as error:  # noqa: BLE001 - as in `save`
            self._refuse_capture(error)
            return 0
        return len(self._captured.fields)

    def save_captured(self) -> None:
        """Start saving the state that was last captured, without the changes that a handler has made since."""
        if self._captured is not None and self.failure is None:
            self._submit(self._captured)

    @property
    def newest(self) -> Capture:
        """The state that was last captured or passed to the store."""
        latest = self._latest
        return self._captured or Capture(latest.fields, dict(latest.alarms), self._deletes, latest.receipts)

    def peek(self, *, any_size: bool = True) -> Capture | None:
        """Return a `Capture` of the current state without keeping or saving it, or None if the state cannot be packed.

        By default the size does not matter, because a handler may yet remove the data that is too large. With
        ``any_size=False``, a state that is far too large may give None too.
        """
        try:
            return self._capture(any_size=any_size)
        except Exception:  # noqa: BLE001 - as in `save`
            return None

    def keep(self, capture: Capture) -> bool:
        """Keep a result of `peek` for `save_captured`, and return True. Return False if it is too large to be saved."""
        if not capture.equals(self.newest):
            try:
                self._check_size(capture)
            except Exception:  # noqa: BLE001 - `check` raises it for those who can report it
                return False
            self._captured = capture
        return True

    def check(self) -> Capture:
        """Return the current state. Raises an error if it cannot be saved."""
        self._check_size(capture := self._capture())
        return capture

    def _check_size(self, capture: Capture) -> None:
        fields, alarms, _, receipts = capture
        snapshot = from_fields(ActorSnapshot, (self._latest.saves, fields, self._types, alarms, receipts))
        self._persistence.store.check_size(snapshot)

    def _capture(self, *, any_size: bool = False) -> Capture:
        return self.on_capture(self._pack(any_size)) if self.on_capture else self._pack(any_size)

    def _pack(self, any_size: bool) -> Capture:
        schema = self._persistence.schema
        if self.is_deleted and self.alarms:  # the snapshot stays, without the state, until its jobs are enqueued
            return Capture(self._persistence.defaults, self.alarms.copy(), is_deleted=False, receipts=self.receipts)
        if len(self._actor.__dict__) != self._attributes:
            self._check_attributes()
        maximum = None if any_size or self.is_deleted else self._persistence.store.max_size
        fields = schema.pack(
            self._actor,
            self._unknown,
            (self._captured or self._latest).fields,
            maximum=maximum,
            is_strict=self._is_settled(),
        )
        if self._loaded is not None and not self.is_deleted:
            schema.check_init(self._loaded.fields, fields, self._loaded.types, self._persistence.defaults)
        for warning in schema.take_warnings():
            logger.warning("%s", one_line(warning))
        return from_fields(Capture, (fields, self.alarms.copy(), self.is_deleted, self.receipts))

    def _refuse_capture(self, error: Exception) -> None:
        self.save_captured()  # the changes of earlier handlers are still written
        self._refuse_changes(_not_saved(self.shown, error))

    def _submit(self, capture: Capture) -> bool:
        """Start writing a state if it differs from the latest one. Return True if everything is already saved."""
        self._captured = None
        if not self._differs(capture):
            return self._writing is None
        fields, alarms, self._deletes, receipts = capture
        if self._is_blank:
            self._is_blank = is_same(fields, self._persistence.defaults) and not (
                alarms or self._persistence.schema.chooses_values
            )
            if self._is_blank and receipts is not NO_RECEIPTS:
                self._expiring = self._latest.saves + 1
        self._latest = from_fields(ActorSnapshot, (self._latest.saves + 1, fields, self._types, alarms, receipts))
        self._is_new = False
        if self._writing is None:
            self._write()
        return False

    def _differs(self, capture: Capture) -> bool:
        if self._is_new and self._persistence.schema.chooses_values and not capture.is_deleted:
            return True
        if capture.receipts is not self._latest.receipts and capture.receipts != self._latest.receipts:
            return True
        must_delete = capture.is_deleted and not self._deletes and bool(self._version or self._writing is not None)
        return must_delete or not is_same(capture.fields, self._latest.fields) or capture.alarms != self._latest.alarms

    def replace_alarm(self, tag: str, alarm: Alarm, following: Alarm | None) -> bool:
        """Replace an alarm whose handler has failed with ``following``, or remove the alarm if that is None.

        None of the failed handler's changes are saved. Return whether the actor's state still equals the saved state.
        If it does not, the actor must stop.
        """
        self.save_captured()
        is_unchanged = (present := self.peek(any_size=False)) is not None and not self._differs(present)
        self.alarms, self.is_deleted = dict(self._latest.alarms), self._deletes
        if self.alarms.get(tag) == alarm:  # otherwise a concurrent handler has changed it
            del self.alarms[tag]
            if following is not None:
                self.alarms[tag] = following
        if self.failure is None:
            self._submit(Capture(self._latest.fields, dict(self.alarms), self._deletes, self._latest.receipts))
        return is_unchanged

    def keep_due_alarms(self, now: float) -> None:
        """Undo ``init``'s changes to the times of due alarms, because one of them may have caused this start."""
        for tag, saved in self.saved.alarms.items():
            if tag in self.alarms and (saved.failures or saved.at <= now):
                self.alarms[tag] = saved._replace(period=self.alarms[tag].period)

    @contextmanager
    def watching_init(self) -> Iterator[None]:
        """Raise `ConfigError` if the ``with`` block, which runs ``init``, erases saved data or sets a stray attribute.

        Such a state is not saved during the block either, nor after its failure.
        """
        # A deleted key keeps a snapshot with the default fields until its jobs are enqueued. It has no data to lose.
        has_jobs = any(alarm.job for alarm in self.saved.alarms.values())
        is_deleted = has_jobs and is_same(self.saved.fields, self._persistence.defaults)
        if self.saved.saves and not is_deleted and (loaded := self.peek()) is not None:
            self._loaded = self.saved._replace(fields=loaded.fields)
        yield
        self._check_attributes()
        if self._loaded is not None:
            self._capture(any_size=True)
            self._loaded = None

    def _check_attributes(self) -> None:
        if self.checks_attributes:
            self._persistence.schema.check_attributes(self._actor)
        self._attributes = len(vars(self._actor))

    def when_saved(self, callback: OnSaved) -> None:
        """Call ``callback`` once the changes passed to `save` are saved, or with the error."""
        if self.failure is None and self._writing is not None:
            (self._waiting if self._latest is self._writing else self._waiting_next).append(callback)
        else:
            callback(self.failure)

    async def flush(self) -> bool:
        """Wait for the writes that `save` has started, and return whether they succeeded."""
        if self._writing is not None:
            self._flushed = self._flushed or asyncio.Event()
            await self._flushed.wait()
        return self.failure is None

    def _write(self) -> None:
        snapshot = self._writing = self._latest
        store, had_alarms = self._persistence.store, bool(self.saved.alarms)
        wrote = self._wrote if store.gate is None else partial(store.gate, self._wrote)

        plan = NO_NOTICES
        if snapshot.receipts is not NO_RECEIPTS:
            snapshot = snapshot._replace(receipts=snapshot.receipts.current(wall_time()))
        if snapshot.alarms or had_alarms:
            plan = plan_notices(self.saved.alarms, self._notice, snapshot.alarms, wall_time())
            self._notice = plan.recorded
            if plan.recorded is not None:
                snapshot = snapshot._replace(types={**snapshot.types, RECORDED: plan.recorded})

        # A task is needed to delete the state, to write only receipts, or to update an index of alarms.
        if self._deletes or self._is_blank or plan.add is not None or bool(snapshot.alarms) != had_alarms:
            kept = snapshot.remains(int(self._deletes)) if self._deletes or self._is_blank else snapshot
            steps = store.write_in_steps(self._key, kept, self._version, had_alarms=had_alarms, plan=plan)
            report_to(wrote, self._persistence.writers.spawn(steps, self.shown))
            return

        try:
            store.write(self._key, snapshot, self._version, wrote)
        except Exception as error:  # noqa: BLE001 - passed on to the callers
            self._wrote(error)

    def _wrote(self, outcome: Outcome | BaseException) -> None:
        assert self._writing is not None
        snapshot, self._writing = self._writing, None
        if isinstance(outcome, BaseException):
            self.fail(_not_saved(self.shown, outcome))
        elif outcome.code != OK and self._version and self.saved.saves <= self._expiring and outcome.packed is None:
            # The snapshot had only receipts, and has expired under its running actor.
            self._version, self._waiting, self._waiting_next = "", self._waiting + self._waiting_next, []
            self._write()
        elif outcome.code != OK:
            self.fail(_superseded(self.shown))
        else:
            self.saved, self._version = snapshot, outcome.version
            waiting, self._waiting, self._waiting_next = self._waiting, self._waiting_next, []
            for callback in waiting:
                callback(None)
            self._written(None)
            if self._latest is not snapshot:
                self._write()
        if self._writing is None and self._flushed is not None:
            self._flushed.set()
            self._flushed = None

    def fail(self, error: NotSaved) -> None:
        """Accept no further changes, and pass an error to all waiting callbacks."""
        self._latest = self._writing or self.saved
        waiting, self._waiting, self._waiting_next = self._waiting + self._waiting_next, [], []
        for callback in waiting:
            callback(error)
        self._refuse_changes(error)

    def seal(self) -> None:
        """Accept no further changes. Those that have been submitted are still written."""
        if self.failure is None:
            if self.is_saving:
                self.when_saved(self._written)  # `_refuse_changes` will no longer report a failure
            self.failure = NotSaved(f"{self.shown} was killed, so it can save nothing", reason="superseded")

    def _refuse_changes(self, error: NotSaved) -> None:
        if self.failure is None:
            self.failure = error
            self._written(error)


def _superseded(shown: str) -> NotSaved:
    text = f"a change of {shown} was not saved: another member has taken over this key and changed it; call again"
    return NotSaved(text, reason="superseded", executed="maybe")


def _not_saved(shown: str, error: BaseException) -> NotSaved:
    if isinstance(error, (NoQuorum, StoreError, UsageError)):
        silent = ", ".join(error.silent) if isinstance(error, NoQuorum) else ""
        why = f"{silent} did not answer" if silent else text_of(error).partition(";")[0]
        text = f"no majority has confirmed a change of {shown} ({why}): it may or may not be saved"
        text += error.remedy if isinstance(error, NoQuorum) else ""
        return NotSaved(text, reason="unconfirmed", executed="maybe")
    failure = NotSaved(f"a change of {shown} cannot be saved: {text_of(error)}", reason="invalid", executed="maybe")
    failure.__cause__ = error  # for the log
    return failure
