"""What the store has for one key. Pure.

Format 1 is bytes: the msgpack of ``[1, saves, fields, types, alarms]``: the fields of `ActorSnapshot`, with each alarm as ``[at, period]``.
Alarms are saved with the fields, so that the changes of an alarm's handler and the end of that alarm are one write.
"""

from collections.abc import Mapping
from datetime import datetime, timedelta
from math import isfinite
from typing import Any, NamedTuple

import msgpack

from clusterkit.errors import ConfigError

FORMAT = 1
_EARLIEST = 100_000_000  # 1973: a smaller number is a delay that was mistaken for a time


class Alarm(NamedTuple):
    """When an alarm is due, in Unix time, and the seconds between two times if it repeats."""

    at: float
    period: float | None = None

    def after(self, now: float) -> "Alarm | None":
        """Return the next time of an alarm that was handled. Periods that have passed are skipped.

        >>> Alarm(100.0, 10.0).after(135.0), Alarm(100.0).after(135.0)
        (Alarm(at=140.0, period=10.0), None)
        """
        if self.period is None:
            return None
        missed = max(0.0, now - self.at) // self.period
        return Alarm(self.at + (missed + 1) * self.period, self.period)


class ActorSnapshot(NamedTuple):
    """The saved state of an actor.

    >>> snapshot = ActorSnapshot(3, b"", {}, {"expire": Alarm(100.0)})
    >>> unpack_snapshot(pack_snapshot(snapshot)) == snapshot
    True
    """

    saves: int
    """How often it was saved."""
    fields: bytes
    """A payload: the values by the names of their fields."""
    types: Mapping[str, int]
    """A checksum of each field's annotation."""
    alarms: Mapping[str, Alarm]


def unix_time(when: datetime | timedelta | float, now: float) -> float:
    """Return the time of an alarm as Unix time. Raises `ConfigError`."""
    if isinstance(when, timedelta):
        return now + when.total_seconds()
    if isinstance(when, datetime) and when.tzinfo is not None:
        return when.timestamp()
    if isinstance(when, int | float) and isfinite(when) and when >= _EARLIEST:
        return float(when)
    raise ConfigError(f"invalid time {when!r:.80}: give a datetime with a time zone, a timedelta, or Unix time")


def first_due(alarms: Mapping[str, Alarm]) -> float | None:
    """Return when the next alarm is due; None if there is none."""
    return min(alarm.at for alarm in alarms.values()) if alarms else None


def pack_snapshot(snapshot: ActorSnapshot) -> bytes:
    """Return a snapshot as a value of a store."""
    packed: bytes = msgpack.packb((FORMAT, *snapshot), buf_size=256)  # by default it reserves 256 KiB
    return packed


def unpack_snapshot(value: Any) -> ActorSnapshot:
    """Read a value of a store. Raises `ValueError`."""
    match msgpack.unpackb(value) if isinstance(value, bytes) else None:
        case [1, int(saves), bytes(fields), dict(types), dict(alarms)]:
            return ActorSnapshot(saves, fields, types, {tag: _unpack_alarm(each) for tag, each in alarms.items()})
        case [int(number), *_] if number > FORMAT:
            raise ValueError(f"a later release saved it, in format {number}: upgrade clusterkit")
    raise ValueError("the value in the store is not the state of an actor")


def _unpack_alarm(value: Any) -> Alarm:
    match value:
        case [float(at), float() | None as period]:
            return Alarm(at, period)
    raise ValueError(f"invalid alarm {value!r:.80}")
