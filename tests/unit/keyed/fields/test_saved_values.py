"""Time zones, and the other details that are saved next to the fields."""

import struct
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from io import BytesIO
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
from pydantic import SecretStr

from clusterkit import UnsupportedPayload, VectorClock
from clusterkit.core.values.checksums import text_of_hint
from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.payload import decode_plain
from clusterkit.core.values.references import REF_NAME
from clusterkit.services.keyed.fields.saved_values import FieldPacker, is_same
from clusterkit.services.keyed.model.snapshot import unpack_snapshot
from tests.unit.keyed.releases import KINDS, Release, record

NEW_YORK = ZoneInfo("America/New_York")
TIMES = [
    datetime(2026, 3, 7, 9, tzinfo=NEW_YORK),
    datetime(2026, 3, 8, 2, 30, tzinfo=NEW_YORK),  # the clocks skip this time
    datetime(2026, 11, 1, 1, 30, fold=1, tzinfo=NEW_YORK),  # and have this one twice
    datetime(1950, 1, 1, 0, 0, 0, 1, tzinfo=timezone(timedelta(hours=5, minutes=45))),
    datetime(2026, 1, 1, tzinfo=UTC),
    datetime(2026, 1, 1, tzinfo=ZoneInfo("UTC")),
]


@pytest.mark.parametrize("kind", KINDS)
def test_a_datetime_keeps_its_zone_wherever_it_is(kind: str) -> None:
    visit = record(kind, "Visit", at=(datetime, ...))
    hints = {"loose": Any, "visits": list[visit], "by_time": dict[datetime, int]}
    values = {"loose": {"times": TIMES}, "visits": [visit(at=at) for at in TIMES], "by_time": {TIMES[0]: 1}}
    assert repr(vars(Release(Release(**hints).save(**values), **hints).actor)) == repr(values)


def test_another_zone_for_the_same_moment_is_a_change() -> None:
    release = Release(at=Any)
    first, second = (unpack_snapshot(release.save(at=at)).fields for at in TIMES[-2:])
    assert first == second
    assert not is_same(first, second)
    assert decode_plain(second) == {"at": TIMES[-2]}, "the payload itself has the moment"


def test_a_zone_that_this_machine_lacks_is_named() -> None:
    stored = Release(at=Any).save(at=TIMES[0]).replace(b"New_York", b"Old_York")
    with pytest.raises(ValueError, match="America/Old_York"):
        Release(stored, at=Any)


def test_a_zone_without_a_name_keeps_its_offset_and_is_reported_once() -> None:
    class Seasons(tzinfo):
        def utcoffset(self, at: Any) -> Any:
            return at and timedelta(hours=2)

    release = Release(at=Any)
    for day in (1, 2):
        stored = release.save(at=datetime(2026, 7, day, tzinfo=Seasons()))
    [warning] = release.schema.take_warnings()
    assert "Seasons" in warning
    assert release.schema.take_warnings() == []
    assert Release(stored, at=Any).actor.at.isoformat() == "2026-07-02T00:00:00+02:00"


def test_a_zone_from_a_file_keeps_its_offset_and_is_reported() -> None:
    block = struct.pack(">4sc15x6llBB4s", b"TZif", b"2", 0, 0, 0, 0, 1, 4, 3_600, 0, 0, b"CET")  # no transitions
    zone = ZoneInfo.from_file(BytesIO(block * 2 + b"\nCET-1CEST,M3.5.0,M10.5.0/3\n"))
    release = Release(at=datetime | None)
    stored = release.save(at=datetime(2026, 7, 1, tzinfo=zone))
    assert ["Cart.at" in text for text in release.schema.take_warnings()] == [True]
    assert Release(stored, at=datetime | None).actor.at.isoformat() == "2026-07-01T00:00:00+02:00"


def test_a_named_tuple_with_other_fields_is_not_loaded_as_a_list() -> None:
    flat = NamedTuple("Point", [("x", int), ("y", int)])  # noqa: UP014
    solid = NamedTuple("Point", [("x", int), ("y", int), ("z", int)])  # noqa: UP014
    stored = Release(path=list[solid]).save(path=[solid(1, 2, 3)])
    assert Release(stored, path=list[solid]).actor.path[0].z == 3
    with pytest.raises(ValueError, match=r"path.*migrate"):
        Release(stored, path=list[flat])


def test_migrate_gets_the_value_of_a_secret() -> None:
    stored = Release(None, {"token": SecretStr("")}, token=SecretStr).save(token=SecretStr("s3cret"))
    renames = {"migrate": lambda _, old: {"password": old["token"]}}
    assert Release(stored, renames, password=str).actor.password == "s3cret"


@pytest.mark.parametrize("value", [1 << 70, "\ud800"], ids=["int", "str"])
def test_a_value_that_msgpack_refuses_is_named(value: Any) -> None:
    with pytest.raises(UnsupportedPayload, match="odd"):
        Release(price=Decimal, odd=Any).save(odd=value)


class Chain(NamedTuple):
    name: str
    rest: "Chain | None" = None


@pytest.mark.parametrize("value", [Chain("a", Chain("b")), VectorClock({"a": 1})], ids=repr)
def test_a_recursive_named_tuple_and_a_clock_are_restored(value: Any) -> None:
    hint = type(value) | None
    assert repr(Release(Release(thing=hint).save(thing=value), thing=hint).actor.thing) == repr(value)


def test_the_text_behind_a_stored_checksum_has_the_fields_of_a_named_tuple_once() -> None:
    point = NamedTuple("Point", [("x", int)])  # noqa: UP014
    assert text_of_hint(tuple[point, point]) == f"tuple[{__name__}.Point, {__name__}.Point]<class 'int'>"


def test_a_reference_is_saved_by_name_but_not_to_one_run() -> None:
    assert decode_plain(FieldPacker().pack(Tagged(REF_NAME, {"to": "cart"}))) == {"to": "cart"}
    with pytest.raises(TypeError, match="one run of an actor cannot be saved"):
        FieldPacker().pack(Tagged(REF_NAME, {"to": 7}))
