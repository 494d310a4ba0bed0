"""The stored form of one actor's state. This module is pure.

Format 1 is ``[1, saves, fields, types, alarms]`` in msgpack, stored as bytes. These are the fields of `ActorSnapshot`,
with each alarm as ``[at, period]``. Alarms are saved together with the fields, so that clearing an alarm and saving its
handler's changes are one atomic write.

``types`` may have more entries. No field name begins with ``_``, so they cannot be taken for fields. A reader
ignores the entries that it does not know, and omits them when it saves:

- ``_zones``: ``[key, offset, fold, positions]`` for each time zone
  (`clusterkit.services.keyed.fields.saved_values.DetailedFields`);
- ``_shapes``: the checksums of the fields of nested classes;
- ``_forms``: by field, the types that its annotation does not restore (`clusterkit.services.keyed.fields.forms`), and
  the names of the fields of its named tuples (`clusterkit.core.values.tuple_order`);
- ``_defined:FIELD`` and ``_module:MODULE``: more about the annotations (`clusterkit.services.keyed.fields.restoring`);
- ``_retries``: ``[failures, due]`` by the tag of each alarm whose handler has failed;
- ``_runs``: ``[losses, is_running]`` by the tag of each alarm that has either
  (`clusterkit.services.keyed.alarms.watched_runs`);
- ``_fired``: the tags of the repeating alarms that have fired at least once. It may be absent from a stored snapshot;
  then the alarms are corrected for a wrong clock only after they have fired again;
- ``_notice``: the time of the key's entry in the index by time (`clusterkit.services.keyed.model.notices`);
- ``_deleted``: the key has been deleted or has never changed, and the snapshot stays only until its receipts expire.

A job from ``enqueue_after_save`` is an alarm that is due immediately. It is stored as an alarm for the year 9999, with
the job in its tag. The receipts (`clusterkit.services.keyed.model.receipts`) are stored in the same way, but are in no
index.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, NamedTuple

import msgpack

from clusterkit.base.backoff import delay_after
from clusterkit.errors import ConfigError
from clusterkit.services.keyed.fields.saved_values import DetailedFields, SavedZone, forms_of, shapes_of, zones_of
from clusterkit.services.keyed.model.receipts import NO_RECEIPTS, Receipts

FORMAT = 1
JOB_TAG = "clusterkit.job:"  # followed by the id of the job
_RECEIPTS_TAG, DELETED = "clusterkit.receipts:", "_deleted"
LAST_TIME = 253_402_214_400.0  # the last day of the year 9999
_EARLIEST = 100_000_000  # 1973: a smaller number is a delay that was mistaken for a time
_LATEST = 1e300  # an int above this does not fit into a float
_LONGEST_BACKOFF = 300.0  # seconds
SAME_TIME = 0.001  # seconds
CLOCK_CHECK = 1.0  # seconds within which a member notices that its clock was set back
_SKEW = 60.0  # seconds by which clocks may differ without either being wrong


class Alarm(NamedTuple):
    """When an alarm is due, in Unix time, and its period in seconds if it repeats."""

    at: float
    period: float | None = None
    failures: int = 0
    """How many times its handler has failed. After a failure, ``at`` is the time of the next attempt."""
    due: float | None = None
    """When the alarm was first due, if its handler has failed."""
    job: bytes = b""
    """A packed job, which is enqueued instead of calling a handler."""
    has_fired: bool = False
    """Whether ``at`` follows from an earlier occurrence, and not from the program's ``delay`` or ``at``."""
    losses: int = 0
    """How many of its runs never reported back, because their process ended."""
    is_running: bool = False
    """Whether a run has begun, and its outcome is not saved yet (`clusterkit.services.keyed.alarms.watched_runs`)."""

    @property
    def has_repeated(self) -> bool:
        """Whether the alarm repeats and has run before, so that its time depends on the clock of that run."""
        return self.period is not None and (self.has_fired or self.failures > 0)

    def retried(self, now: float, backoff: float) -> "Alarm":
        """Return the next attempt after a failure. The delay doubles each time, from ``backoff`` seconds.

        >>> alarm = Alarm(100.0).retried(100.0, 1.0).retried(101.0, 1.0)
        >>> alarm.at, alarm.failures, alarm.due
        (103.0, 2, 100.0)
        """
        delay = delay_after(max(self.failures, self.losses - 1), backoff, max(backoff, _LONGEST_BACKOFF))
        return self._replace(at=now + delay, failures=self.failures + 1, due=self.due or self.at, is_running=False)

    def after(self, now: float) -> "Alarm | None":
        """Return the next time of an alarm that was handled. Periods that have passed are skipped.

        >>> Alarm(100.0, 10.0).after(135.0).at, Alarm(100.0).after(135.0)
        (140.0, None)
        """
        if self.period is None:
            return None
        due = self.due or self.at
        missed = max(0.0, now - due) // self.period
        return Alarm(due + (missed + 1) * self.period, self.period)

    def wake_time(self, now: float) -> float:
        """Return when the actor has to be woken: when the alarm is due, or now if the alarm has to be `corrected`."""
        return now if self.period is not None and self.is_too_far(now) else self.at

    def is_too_far(self, now: float) -> bool:
        """Return whether a repeating alarm is over a period away, because it last ran under a clock that was ahead."""
        if self.period is None or self.at <= now + self.period + SAME_TIME:
            return False
        return (self.due or self.at) > now if self.failures else self.has_fired  # a retry may take longer than a period

    def corrected(self, now: float) -> "Alarm":
        """Return the alarm at most one period away if it `is_too_far`. It keeps its rhythm, such as a time of day.

        >>> Alarm(9_005.0, 10.0, has_fired=True).corrected(100.0).at, Alarm(9_005.0, 10.0).corrected(100.0).at
        (105.0, 9005.0)
        """
        if self.period is None or not self.is_too_far(now):
            return self
        if self.at - now - self.period < min(self.period / 2, _SKEW):  # its rhythm would repeat the last occurrence
            return self._replace(at=now + self.period)
        earliest = now - CLOCK_CHECK
        return self._replace(at=earliest + (self.at - earliest) % self.period)


class ActorSnapshot(NamedTuple):
    """The saved state of an actor.

    >>> snapshot = ActorSnapshot(3, b"", {}, {"expire": Alarm(100.0)})
    >>> unpack_snapshot(pack_snapshot(snapshot)) == snapshot
    True
    """

    saves: int
    """How many times the state has been saved."""
    fields: bytes
    """A payload with the values by field name."""
    types: Mapping[str, int]
    """A checksum of each field's annotation."""
    alarms: Mapping[str, Alarm]
    receipts: Receipts = NO_RECEIPTS

    def remains(self, mark: int = 1) -> "ActorSnapshot | None":
        """Return the snapshot of a key without a state: only the receipts, or None if there are none.

        ``mark`` is 1 if the key was deleted, and 0 if its actor has merely had nothing to save.
        """
        return None if self.receipts is NO_RECEIPTS else self._replace(fields=b"\x80", types={DELETED: mark}, alarms={})


def unix_time(when: datetime | timedelta | float, now: float) -> float:
    """Return the time of an alarm as Unix time. Raises `ConfigError`."""
    if isinstance(when, timedelta):
        return now + when.total_seconds()
    if isinstance(when, datetime) and when.tzinfo is not None:
        return when.timestamp()
    if isinstance(when, (int, float)) and _EARLIEST <= when <= _LATEST:
        return float(when)
    raise ConfigError(f"invalid time {when!r:.80}: pass a datetime with a time zone, a timedelta, or a Unix time")


def first_due(alarms: Mapping[str, Alarm]) -> float | None:
    """Return when the next alarm is due, or None if there is none."""
    return min(alarm.at for alarm in alarms.values()) if alarms else None


def pack_snapshot(snapshot: ActorSnapshot) -> bytes:
    """Pack a snapshot as a store value."""
    saves, fields, types, alarms, receipts = snapshot
    if alarms or type(fields) is DetailedFields:
        types = {**types, **_details(snapshot)}
    times = dict(map(_pack_alarm, alarms, alarms.values(), strict=False)) if alarms else {}
    if receipts is not NO_RECEIPTS:
        times[_RECEIPTS_TAG + b64encode(receipts.pack()).decode()] = LAST_TIME, None
    packed: bytes = msgpack.packb((FORMAT, saves, fields, types, times), buf_size=256)  # the default is 256 KiB
    return packed


def _pack_alarm(tag: str, alarm: Alarm) -> tuple[str, tuple[float, float | None]]:
    return (f"{tag} {b64encode(alarm.job).decode()}", (LAST_TIME, None)) if alarm.job else (tag, alarm[:2])


def _details(snapshot: ActorSnapshot) -> dict[str, Any]:
    details = {
        "_zones": [[*zone, positions] for zone, positions in zones_of(snapshot.fields).items()],
        "_shapes": shapes_of(snapshot.fields),
        "_forms": forms_of(snapshot.fields),
        "_retries": {tag: alarm[2:4] for tag, alarm in snapshot.alarms.items() if alarm.failures},
        "_runs": {tag: alarm[6:8] for tag, alarm in snapshot.alarms.items() if alarm.losses or alarm.is_running},
        "_fired": [tag for tag, alarm in snapshot.alarms.items() if alarm.has_fired],
    }
    return {name: detail for name, detail in details.items() if detail}


def unpack_snapshot(value: Any) -> ActorSnapshot:
    """Unpack a snapshot from a store value. Raises `ValueError`."""
    match msgpack.unpackb(value) if isinstance(value, bytes) else None:
        case [1, int(saves), bytes(fields), dict(types), dict(alarms)]:
            zones = {SavedZone(key, offset, fold): at for key, offset, fold, at in types.pop("_zones", ())}
            detailed, retries = DetailedFields.of(fields, zones, types.pop("_shapes", {})), types.pop("_retries", {})
            if "_forms" in types:
                detailed.forms = types.pop("_forms")
            receipts = NO_RECEIPTS
            for tag in [tag for tag in alarms if tag.startswith(_RECEIPTS_TAG)]:
                del alarms[tag]
                receipts = Receipts.unpack(b64decode(tag.removeprefix(_RECEIPTS_TAG)))
            alarms = dict(_unpack_alarm(tag, times, retries) for tag, times in alarms.items())
            alarms |= {tag: alarms[tag]._replace(has_fired=True) for tag in types.pop("_fired", ()) if tag in alarms}
            for tag, (losses, is_running) in types.pop("_runs", {}).items():
                alarms[tag] = alarms[tag]._replace(losses=losses, is_running=is_running)
            return ActorSnapshot(saves, detailed, types, alarms, receipts)
        case [int(number), *_] if number > FORMAT:
            raise ValueError(f"a later release saved it, in format {number}: upgrade clusterkit")
    raise ValueError("the value in the store is not the state of an actor")


def _unpack_alarm(tag: str, value: Any, retries: Mapping[str, Any]) -> tuple[str, Alarm]:
    match value:
        case [at, None] if at == LAST_TIME and tag.startswith(JOB_TAG):
            tag, _, job = tag.rpartition(" ")
            return tag, Alarm(0.0, None, *retries.get(tag, ()))._replace(job=b64decode(job))
        case [float(at), float() | None as period]:
            return tag, Alarm(at, period, *retries.get(tag, ()))
    raise ValueError(f"invalid alarm {value!r:.80}")
