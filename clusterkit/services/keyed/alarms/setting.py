"""The alarms of one actor: setting, finding and ending them. `services.keyed.alarms.clock` wakes the actor."""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from math import remainder

from clusterkit.core.actors.alarms import AlarmDue
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.signals import AlarmInfo, TimerFired
from clusterkit.errors import ConfigError, UsageError
from clusterkit.runtime import wall_time
from clusterkit.services.keyed.model.snapshot import LAST_TIME, SAME_TIME, Alarm, first_due, unix_time

REPORT_AFTER = 10
"""The number of failures after which an alarm is reported."""


def check_alarm(cls: type[GenServer], tag: str) -> None:
    """Raise an error unless an actor of class ``cls`` can receive an alarm with this tag."""
    if not isinstance(tag, str):
        raise ConfigError(f"the tag of an alarm must be a str, not {tag!r:.80}")
    if tag not in cls.__alarms__ and cls.handle_info is GenServer.handle_info:
        raise UsageError(
            f"{cls.__name__} needs a method handle_info to receive TimerFired({tag!r}), or an @alarm method for that tag"
        )


def alarm_signal(cls: type[GenServer], tag: str) -> AlarmDue | TimerFired:
    """Return the signal that takes an alarm to its handler."""
    return AlarmDue(cls.__alarms__[tag]) if tag in cls.__alarms__ else TimerFired(tag)


def set_alarm(
    alarms: dict[str, Alarm], tag: str, when: datetime | timedelta | float, period: float | None, *, restart: bool
) -> None:
    """Set an alarm.

    Without ``restart``, an alarm that already repeats with the same period keeps its time. It is replaced only if
    ``when`` is a point in time that does not differ from the alarm's time by a whole number of periods.
    """
    former, at = alarms.get(tag), unix_time(when, wall_time())
    if period is not None and former is not None and former.period == period and not restart:
        shift = 0.0 if isinstance(when, timedelta) else remainder((former.due or former.at) - at, period)
        if abs(shift) < SAME_TIME:
            return
    alarms[tag] = Alarm(at, period)


def correct_alarms(alarms: dict[str, Alarm]) -> None:
    """Reschedule the repeating alarms that a wrong clock has moved too far into the future."""
    time = wall_time()
    alarms.update({tag: alarm.corrected(time) for tag, alarm in alarms.items() if alarm.is_too_far(time)})


def due_alarm(alarms: Mapping[str, Alarm]) -> str | None:
    """Return the tag of the most overdue alarm, or None if none is due."""
    if (at := first_due(alarms)) is None or at > wall_time():
        return None
    return next(tag for tag, alarm in alarms.items() if alarm.at == at)


def end_alarm(alarms: dict[str, Alarm], tag: str, alarm: Alarm) -> None:
    """Remove an alarm that was handled, or set its next time."""
    if alarms.get(tag) is alarm:  # otherwise its handler has set it again or cancelled it
        del alarms[tag]
        if (following := next_occurrence(alarm)) is not None:
            alarms[tag] = following


def next_occurrence(alarm: Alarm) -> Alarm | None:
    """Return the next occurrence of an alarm that has fired, or None if it does not repeat."""
    following = alarm.after(wall_time())
    return following and following._replace(has_fired=True)


def describe_alarms(alarms: Mapping[str, Alarm]) -> dict[str, AlarmInfo]:
    """Return alarms as users see them, earliest first."""
    correct_alarms(alarms := dict(alarms))
    return {
        tag: AlarmInfo(datetime.fromtimestamp(min(max(alarm.at, 0), LAST_TIME), UTC), alarm.period, alarm.failures)
        for tag, alarm in sorted(alarms.items(), key=lambda item: item[1].at)
        if not alarm.job
    }
