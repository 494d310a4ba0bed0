"""The state of one running actor: loaded once, and saved whenever a handler has changed it.

Rules: each write is over the version that was read or written last, so of two runs of a key only one can save. One write
is under way at a time; the changes of all handlers that end meanwhile share the next one. After a write has failed there
is no further one: the actor ends, and the next run begins with what the store has.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Any, NamedTuple

from clusterkit.core.foreign_errors import name_of, text_of
from clusterkit.core.text import one_line
from clusterkit.errors import NoQuorum, NotSaved, StateUnreadable, StoreError, UsageError
from clusterkit.keyed.schema import Schema
from clusterkit.keyed.snapshot import ActorSnapshot, Alarm
from clusterkit.keyed.storage import SnapshotStore
from clusterkit.runtime import Tasks
from clusterkit.store.client.pending import report_to
from clusterkit.store.protocol.operations import OK, Outcome

logger = logging.getLogger("clusterkit.actors")

OnSaved = Callable[[NotSaved | None], object]


class Persistence(NamedTuple):
    """What the states of all keys of a class share."""

    schema: Schema
    defaults: bytes
    """The packed fields of a new actor, which need not be saved."""
    store: SnapshotStore
    writers: Tasks


class ActorState:
    """The fields and alarms of one actor. ``written`` is called after each write, with the error if it failed."""

    def __init__(self, persistence: Persistence, actor: Any, key: str, shown: str, written: OnSaved) -> None:
        self.alarms: dict[str, Alarm] = {}
        self.failure: NotSaved | None = None
        self.is_deleted = False
        """Whether the next `save` deletes the snapshot."""
        self.saved = self._latest = ActorSnapshot(0, persistence.defaults, persistence.schema.types, {})
        self._persistence = persistence
        self._actor = actor
        self._key = key
        self._shown = shown
        self._written = written
        self._version = ""
        self._attributes = 0  # how many the actor had at the last save
        self._unknown: dict[str, bytes] = {}
        self._deletes = False  # `is_deleted` when the latest snapshot was taken: a later handler may still crash
        self._writing: ActorSnapshot | None = None
        self._waiting: list[OnSaved] = []  # for the write that is under way
        self._waiting_next: list[OnSaved] = []
        self._flushed: asyncio.Event | None = None

    @property
    def is_saving(self) -> bool:
        """Whether a write is under way."""
        return self._writing is not None

    async def load(self) -> None:
        """Give the actor its saved state. Raises `StateUnreadable` and `NoQuorum`."""
        schema = self._persistence.schema
        try:
            snapshot, self._version = await self._persistence.store.read(self._key)
        except ValueError as error:
            raise self._unreadable(error) from None
        if snapshot is None:
            return
        try:
            self._unknown = schema.restore(self._actor, snapshot.fields, snapshot.types)
            if snapshot.types == schema.types:  # equal values, such as sets, may have other bytes in this process
                snapshot = snapshot._replace(fields=schema.pack(self._actor, self._unknown, snapshot.fields))
        except Exception as error:
            raise self._unreadable(error) from error
        self.saved = self._latest = snapshot
        self.alarms = dict(snapshot.alarms)

    def _unreadable(self, error: Exception) -> StateUnreadable:
        why = text_of(error) if isinstance(error, ValueError) else f"{name_of(error)}: {text_of(error)}"
        return StateUnreadable(f"the saved state of {self._shown} cannot be read, and stays as it is: {why}")

    async def is_current(self) -> bool:
        """Return whether no other run of this key has saved since this one did. Raises `NoQuorum`."""
        while await self.flush():
            version = self._version
            if await self._persistence.store.version(self._key) == version:
                return True
            if self._writing is None and self._version == version:  # else the change was this run's own
                break
        return False

    def save(self) -> bool:
        """Begin to save what has changed. Return True if all is saved already."""
        if self.failure is not None:
            return False
        latest, schema = self._latest, self._persistence.schema
        if len(self._actor.__dict__) != self._attributes:
            self._warn_of_strays()
        try:
            fields = schema.pack(self._actor, self._unknown, latest.fields)
        except Exception as error:  # noqa: BLE001 - the code of the user's types runs in it
            self._refuse_changes(_not_saved(self._shown, error))  # those of earlier handlers are still written
            return False
        must_delete = self.is_deleted and not self._deletes and (self._version or self._writing is not None)
        if fields != latest.fields or self.alarms != latest.alarms or must_delete:
            self._latest = ActorSnapshot(latest.saves + 1, fields, schema.types, dict(self.alarms))
            self._deletes = self.is_deleted
            if self._writing is None:
                self._write()
            return False
        return self._writing is None

    def _warn_of_strays(self) -> None:
        self._attributes = len(vars(self._actor))
        for name in self._persistence.schema.new_strays(self._actor):
            text = "%s.%s is not saved: annotate it in the class, or begin its name with _"
            logger.warning(text, type(self._actor).__name__, one_line(name))

    def when_saved(self, callback: OnSaved) -> None:
        """Call ``callback`` when what `save` has begun is saved, or with the error."""
        if self.failure is None:
            (self._waiting if self._latest is self._writing else self._waiting_next).append(callback)
        else:
            callback(self.failure)

    async def flush(self) -> bool:
        """Wait until what `save` has begun has ended, and return whether it is saved."""
        if self._writing is not None:
            self._flushed = self._flushed or asyncio.Event()
            await self._flushed.wait()
        return self.failure is None

    def _write(self) -> None:
        snapshot = self._writing = self._latest
        store, had_alarms = self._persistence.store, bool(self.saved.alarms)
        if self._deletes or bool(snapshot.alarms) != had_alarms:
            kept = None if self._deletes else snapshot
            steps = store.write_in_steps(self._key, kept, self._version, had_alarms=had_alarms)
            report_to(self._wrote, self._persistence.writers.spawn(steps, self._shown))
            return
        try:
            store.write(self._key, snapshot, self._version, self._wrote)
        except Exception as error:  # noqa: BLE001 - the callers' to handle
            self._wrote(error)

    def _wrote(self, outcome: Outcome | BaseException) -> None:
        assert self._writing is not None
        snapshot, self._writing = self._writing, None
        if isinstance(outcome, BaseException):
            self.fail(_not_saved(self._shown, outcome))
        elif outcome[0] != OK:
            self.fail(_superseded(self._shown))
        else:
            self.saved, self._version = snapshot, outcome[2]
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
        """Take no further changes, and give an error to all that wait."""
        self._latest = self._writing or self.saved
        waiting, self._waiting, self._waiting_next = self._waiting + self._waiting_next, [], []
        for callback in waiting:
            callback(error)
        self._refuse_changes(error)

    def _refuse_changes(self, error: NotSaved) -> None:
        if self.failure is None:
            self.failure = error
            self._written(error)


def _superseded(shown: str) -> NotSaved:
    text = f"a change of {shown} was not saved: another member has taken this key over and changed it; call again"
    return NotSaved(text, reason="superseded", executed="maybe")


def _not_saved(shown: str, error: BaseException) -> NotSaved:
    if isinstance(error, NoQuorum | StoreError | UsageError):
        silent = ", ".join(error.silent) if isinstance(error, NoQuorum) else ""
        why = f"{silent} did not answer" if silent else text_of(error).partition(";")[0]
        text = f"no majority has confirmed a change of {shown} ({why}): it may or may not be saved"
        return NotSaved(text, reason="unconfirmed", executed="maybe")
    return NotSaved(f"a change of {shown} cannot be saved: {text_of(error)}", reason="invalid", executed="maybe")
