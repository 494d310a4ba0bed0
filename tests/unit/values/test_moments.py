"""Datetimes keep their zones and folds, and those of other libraries arrive exactly or are refused."""

import struct
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from io import BytesIO
from typing import Any
from zoneinfo import ZoneInfo

import msgpack
import numpy as np
import pytest

from clusterkit import UnsupportedPayload
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.canonical import canonical
from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.codecs.singles import with_marks
from clusterkit.core.values.codecs.zones import ZONE_MARK
from clusterkit.core.values.payload import PayloadError, decode, decode_plain, encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.values.stored import pack_tree, parse_tree
from clusterkit.services.keyed.fields.saved_values import FieldPacker, parse
from clusterkit.web.sse import to_json
from tests.unit.values.moment_samples import (
    AWARE,
    BERLIN,
    MOMENTS,
    NEW_YEAR,
    REPEATED,
    TIMES,
    Booked,
    Booking,
    Visit,
    codec,
    exactly,
    places,
)


def sent(value, annotation=Any):
    return decode(encode(value, "value", codec(annotation)), "value", codec(annotation))


class Stamp(datetime):
    nanosecond = 0


class FineStamp(datetime):
    nanosecond = 5


class FineSpan(timedelta):
    nanoseconds = 5


class Missing(datetime):
    """Like NaT of pandas, which equals nothing."""

    __hash__ = datetime.__hash__

    def __ne__(self, other):
        return True


@pytest.mark.parametrize("moment", MOMENTS, ids=repr)
def test_an_annotated_datetime_keeps_its_zone_and_fold(moment):
    for annotation, value, find in places(moment):
        packed = encode(value, "value", codec(annotation))
        assert exactly(find(decode(packed, "value", codec(annotation)))) == exactly(moment), annotation
        assert pack_tree(with_marks(parse_tree(packed))) == packed, annotation


@pytest.mark.parametrize("moment", TIMES, ids=repr)
def test_an_annotated_time_keeps_its_zone_and_fold(moment):
    assert exactly(sent(moment, time)) == exactly(moment)


@pytest.mark.parametrize("moment", AWARE, ids=repr)
def test_a_reader_without_the_annotation_gets_the_datetime(moment):
    packed = encode([moment, Booking(moment)], "value", codec(tuple[datetime, Booking]))
    for first, booking in (decode(packed, "value", UNTYPED.result), decode_plain(packed)):
        assert exactly(first) == exactly(booking["at"]) == exactly(moment)
        assert to_json([first]) == f'["{moment.isoformat()}"]'


def test_utc_and_datetimes_without_an_annotation_are_bare_timestamps():
    utc = NEW_YEAR.astimezone(UTC)
    assert encode(utc, "value", codec(datetime)) == encode(NEW_YEAR) == msgpack.packb(utc, datetime=True)
    assert parse_tree(encode(Booking(utc, note=NEW_YEAR), "value", codec(Booking))).unset is None


@pytest.mark.parametrize("moment", AWARE, ids=repr)
def test_only_the_instant_counts_when_arguments_are_compared(moment):
    for one, other in zip(places(moment), places(moment.astimezone(UTC)), strict=True):
        assert len({canonical(msgpack.unpackb(encode(value, "", codec(hint)))) for hint, value, _ in (one, other)}) == 1


@pytest.mark.parametrize("kind", [Booking, Visit, Booked])
def test_saved_state_has_its_zones_next_to_the_payload_and_not_in_it(kind):
    zoned, utc = (FieldPacker().pack(codec_of(kind).pack(kind(at=at))) for at in (REPEATED, REPEATED.astimezone(UTC)))
    assert bytes(zoned) == bytes(utc)
    assert exactly(parse(zoned).value["at"]) == exactly(REPEATED)


def test_another_class_of_zone_arrives_as_its_offset_and_one_of_pytz_by_its_name():
    class Winter(tzinfo):
        zone = "Europe/Berlin"

        def utcoffset(self, _):
            return timedelta(hours=1)

    moment = REPEATED.replace(tzinfo=Winter(), fold=0)  # pytz tells the two hours apart by the zone, and not by fold
    assert sent(moment, datetime).tzinfo == timezone(timedelta(hours=1))
    Winter.__module__ = "pytz.tzfile"
    assert exactly(sent(moment, datetime)) == exactly(sent(Booking(moment), Booking).at) == exactly(REPEATED)


@pytest.mark.parametrize(
    ("node", "problem"),
    [
        (Tagged("datetime", NEW_YEAR.isoformat(), ["0,Mars/Olympus"]), "'Mars/Olympus': install tzdata"),
        (Tagged("Booking", {"at": NEW_YEAR}, ["@at:3600,0,Mars/Olympus"]), "'Mars/Olympus': install tzdata"),
        (Tagged("Booking", {"at": NEW_YEAR}, ["@at:nan"]), "cannot be read"),
        (Tagged("datetime", 7, [7]), "cannot be read"),
    ],
)
def test_a_zone_that_the_reader_cannot_use_is_an_error(node, problem):
    for read in (lambda packed: decode(packed, "value", UNTYPED.result), decode_plain, parse_tree):
        with pytest.raises(ValueError, match=problem) as raised:
            read(pack_tree(node))
        assert read is parse_tree or raised.type is PayloadError


@pytest.mark.parametrize("zone", [BERLIN, UTC, None])
def test_a_subclass_of_datetime_arrives_as_the_annotated_class(zone):
    stamp, plain = Stamp(2026, 10, 25, 2, 30, tzinfo=zone, fold=1), REPEATED.replace(tzinfo=zone)
    holder = make_dataclass("Holder", [("at", Stamp)])
    assert exactly(sent(stamp, datetime)) == exactly(sent(Booking(stamp), Booking).at) == exactly(plain)
    assert exactly(sent(stamp, Stamp)) == exactly(sent(holder(stamp), holder).at) == exactly(stamp)
    assert zone is None or sent([stamp]) == [plain.astimezone(UTC)]


@pytest.mark.parametrize(
    ("value", "annotation", "problem"),
    [
        (FineStamp(2026, 1, 5), datetime, "nanoseconds: round"),
        (FineStamp(2026, 1, 5, tzinfo=BERLIN), datetime | None, "nanoseconds: round"),
        (FineStamp(2026, 1, 5, tzinfo=UTC), Any, "nanoseconds: round"),
        (FineSpan(1), timedelta, "nanoseconds: round"),
        (np.datetime64("2026-01-05T00:00:00.000000001"), datetime, "round it"),
        (np.timedelta64(1, "Y"), timedelta, "round it"),
        (np.datetime64("20000-01-01", "s"), datetime, "round it"),
        (Missing(1, 1, 1), datetime, "missing date"),
        (Missing(1, 1, 1), date, "missing date"),
        (Missing(1, 1, 1), Any, "missing date"),
        (np.datetime64("NaT", "ns"), datetime, "missing date"),
        (-(2**63) - 1, int, "has 65 bits"),
        (datetime(1, 1, 1, tzinfo=BERLIN), datetime, "converted to UTC"),
    ],
)
def test_a_value_that_would_change_is_refused_with_its_place(value, annotation, problem):
    with pytest.raises(UnsupportedPayload, match=problem) as raised:
        sent({"key": value}, dict[str, annotation])
    assert raised.value.path == "value['key']"


@pytest.mark.parametrize("missing", [Missing(1, 1, 1), np.datetime64("NaT", "ns")], ids=type)
def test_a_missing_date_is_none_where_none_is_allowed(missing):
    assert sent(missing, datetime | None) is sent(missing, None | date) is None
    assert sent(Booking(missing), Booking) == Booking(None)


@pytest.mark.parametrize("unit", ["s", "us", "ns"])
def test_dates_of_numpy_arrive_as_the_annotated_type(unit):
    morning = datetime.fromisoformat("2026-01-05T08:00")
    moments, spans = np.array(["2026-01-05T08:00", "NaT"], f"M8[{unit}]"), np.array([5], "m8[s]").astype(f"m8[{unit}]")
    assert sent(moments, list[datetime | None]) == [morning, None]
    assert sent(moments[0], date | datetime) == morning
    assert sent(moments[:1].astype("M8[D]"), list[date]) == [date(2026, 1, 5)]
    assert sent(spans, list[timedelta]) == [sent(spans[0], None | timedelta)] == [timedelta(seconds=5)]
    assert type(sent(moments[0], datetime | np.datetime64)) is np.datetime64
    assert type(sent(spans[0], float)) is np.timedelta64


def test_nanoseconds_of_numpy_stay_integers_where_the_annotation_says_so():
    assert [(type(item), item) for item in sent(np.array([5], "m8[ns]"), list[int])] == [(int, 5)]


def test_a_zone_whose_key_names_nothing_travels_as_its_offset():
    data = b"TZif" + bytes(16) + struct.pack(">6l", 0, 0, 0, 0, 1, 4) + struct.pack(">lbb", 3600, 0, 0) + b"CET\0"
    moment = datetime(2027, 1, 1, tzinfo=ZoneInfo.from_file(BytesIO(data), key="local"))
    assert str(decode(encode(moment, "value", codec(datetime)), "value", codec(datetime))) == str(moment)


def test_a_subclass_that_refuses_a_datetime_is_named():
    class Weekday(datetime):
        @classmethod
        def combine(cls, *_):
            raise KeyError("closed")

    with pytest.raises(PayloadError, match=r"not a valid .*Weekday.*closed"):
        decode(encode(datetime(2026, 1, 3, tzinfo=UTC)), "value", codec(Weekday))


def test_the_zone_of_a_field_that_is_gone_is_passed_over():
    marks = [f"{ZONE_MARK}{name}:3600,0,Europe/Berlin" for name in ("gone", "at")]
    fields = parse_tree(pack_tree(Tagged("shop.Visit", {"at": datetime(2026, 1, 3, tzinfo=UTC)}, marks))).value
    assert {name: moment.tzinfo for name, moment in fields.items()} == {"at": BERLIN}
