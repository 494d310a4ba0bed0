"""Datetimes and arrays with their annotations. The previous release imports this module too."""

from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import AwareDatetime, BaseModel

from clusterkit import message
from tests.support.any_release import internal

BERLIN = ZoneInfo("Europe/Berlin")
NEW_YEAR = datetime(2027, 1, 1, 0, 30, tzinfo=BERLIN)
REPEATED = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN)
AWARE = [
    NEW_YEAR,
    REPEATED,
    REPEATED.replace(fold=0),
    datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN),  # in the gap of summer time
    datetime(2026, 1, 5, tzinfo=ZoneInfo("Europe/London")),
    datetime(1950, 3, 1, 8, 0, 0, 7, tzinfo=timezone(timedelta(hours=9))),
    datetime(2026, 3, 1, tzinfo=timezone(-timedelta(hours=23, microseconds=1), "a:b,c")),
    datetime(2026, 3, 1, fold=1, tzinfo=UTC),
    datetime(2026, 3, 1, tzinfo=UTC),
]
MOMENTS = [*AWARE, REPEATED.replace(tzinfo=None), NEW_YEAR.replace(tzinfo=None)]
TIMES = [
    time(2, 30, fold=1),
    time(8, tzinfo=timezone(timedelta(hours=1), "CET")),
    time(8, tzinfo=ZoneInfo("Etc/GMT+5")),
]


@dataclass
class Booking:
    at: datetime | None
    note: Any = None


class Visit(BaseModel):
    at: datetime
    seen: AwareDatetime | None = None


@message
@dataclass
class Booked:
    at: datetime


def places(moment):
    """Yield the annotations that can hold a datetime, each with a value, and the function that finds the datetime."""
    yield datetime, moment, lambda value: value
    yield list[datetime | None], [None, moment], lambda value: value[1]
    yield set[datetime], {moment}, min
    yield dict[datetime, int], {moment: 1}, min
    yield Booking, Booking(moment), lambda value: value.at
    yield Visit, Visit(at=moment), lambda value: value.at
    yield Any, [Booked(moment)], lambda value: value[0].at
    if moment.tzinfo:
        yield Visit, Visit(at=moment, seen=moment), lambda value: value.seen


def codec(annotation):
    return internal("core.values.signatures").LazyCodec(
        lambda: internal("core.values.annotations").codec_of(annotation)
    )


def exactly(moment):
    """Describe all that a datetime or a time consists of. `==` ignores the zone and the fold."""
    return type(moment), moment.isoformat(), moment.tzinfo, moment.tzname(), moment.fold
