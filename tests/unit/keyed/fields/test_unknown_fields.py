"""Older code preserves the fields that newer code gave to nested objects."""

from dataclasses import replace
from datetime import datetime
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.unit.keyed.releases import KINDS, Release, record

each_kind = pytest.mark.parametrize("kind", KINDS)
NOON = datetime(2030, 7, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))


def older(kind: str) -> Any:
    return record(kind, sku=(str, ""), count=(int, 1))


def newer(kind: str) -> Any:
    return record(kind, sku=(str, ""), count=(int, 1), rebate=(Decimal | None, None), until=(datetime | None, None))


def changed(line: Any, **values: Any) -> Any:
    return line.model_copy(update=values) if hasattr(line, "model_copy") else replace(line, **values)


@each_kind
@pytest.mark.parametrize("attributes", [{}, {"migrate": lambda _, old: old}])
def test_unknown_fields_follow_their_object(kind: str, attributes: dict[str, Any]) -> None:
    line = newer(kind)
    stored = Release(lines=list[line]).save(lines=[line(sku="fig", rebate=Decimal(1)), line(sku="pear", until=NOON)])
    line = older(kind)
    old = Release(stored, attributes, lines=list[line], gift=line | None)
    pear = old.actor.lines.pop()
    assert pear == line(sku="pear")
    old.save()
    stored = old.save(lines=[line(sku="plum")], gift=pear)
    line = newer(kind)
    new = Release(stored, lines=list[line], gift=line | None).actor
    assert (new.lines, new.gift, new.gift.until.tzinfo) == (
        [line(sku="plum")],
        line(sku="pear", until=NOON),
        NOON.tzinfo,
    )


@each_kind
def test_a_changed_copy_takes_over_unknown_fields(kind: str) -> None:
    line = newer(kind)
    lines = [line(sku="fig", rebate=Decimal(1)), line(sku="pear", count=1000, rebate=Decimal(2))]
    stored = Release(lines=list[line]).save(lines=lines)
    old = Release(stored, lines=list[older(kind)])
    for count in (2, 3):
        stored = old.save(lines=[changed(old.actor.lines[-1], count=count)])
    line = newer(kind)
    assert Release(stored, lines=list[line]).actor.lines == [line(sku="pear", count=3, rebate=Decimal(2))]


@each_kind
@pytest.mark.parametrize("key", ["seat", 7])
def test_an_object_in_the_same_place_takes_over_unknown_fields(kind: str, key: Any) -> None:
    line = newer(kind)
    stored = Release(lines=dict[type(key), line]).save(lines={key: line(rebate=Decimal(1))})
    line = older(kind)
    stored = Release(stored, lines=dict[type(key), line]).save(lines={key * 2: line(), key: line(count=2)})
    line = newer(kind)
    expected = {key * 2: line(), key: line(count=2, rebate=Decimal(1))}
    assert Release(stored, lines=dict[type(key), line]).actor.lines == expected


@each_kind
def test_a_value_that_its_own_release_accepted_is_not_checked_after_a_rollback(kind: str) -> None:
    hint = Any if kind in ("message", "model") else str
    line = record(kind, sku=(str, ""), note=(hint, None))
    stored = Release(line=line, total=int).save(total=None)
    stored = Release(stored, line=record(kind, sku=(str, ""))).save()
    new = Release(stored, line=record(kind, sku=(str, ""), note=(hint, None)), total=int).actor
    assert (new.line.note, new.total) == (None, None)


@pytest.mark.parametrize(
    "value", ["M", 1, 256, None, True, Enum("Size", ["LARGE"]).LARGE, StrEnum("Fit", ["SLIM"]).SLIM]
)
def test_sharing_only_common_values_does_not_inherit_unknown_fields(value: Any) -> None:
    fields = {"common": (type(value), value)}
    line = record("frozen", rebate=(int, 0), **fields)
    stored = Release(lines=list[line]).save(lines=[line(rebate=5)])
    line = record("frozen", **fields)
    assert b"\xa6rebate\x05" not in Release(stored, lines=list[line]).save(lines=[line()])


def test_a_field_of_a_class_that_older_code_lacks_is_preserved_whole() -> None:
    offer = record("frozen", "Offer", until=(datetime, NOON), price=(Decimal, Decimal(2)))
    stored = Release(offers=set[offer], at=datetime | None).save(offers={offer()})
    stored = Release(stored, at=datetime | None).save(at=NOON.astimezone(ZoneInfo("Asia/Tokyo")))
    new = Release(stored, offers=set[offer], at=datetime | None).actor
    assert ([each.until.tzinfo for each in new.offers], new.at.hour) == ([NOON.tzinfo], 19)


def test_an_object_of_another_class_in_the_same_place_does_not_inherit_unknown_fields() -> None:
    line, gift = record("frozen", rebate=(int, 5)), record("frozen", "Gift")
    stored = Release(item=line | gift | None).save(item=line())
    assert b"rebate" not in Release(stored, item=record("frozen") | gift | None).save(item=gift())


def test_a_copy_that_takes_the_place_of_another_object_has_the_unknown_fields_of_its_original() -> None:
    line = newer("frozen")
    lines = {"first": line(sku="fig", rebate=Decimal(1)), "second": line(sku="pear", rebate=Decimal(2))}
    old = Release(Release(lines=dict[str, line]).save(lines=lines), lines=dict[str, older("frozen")])
    stored = old.save(lines={"first": changed(old.actor.lines["second"], count=2)})
    assert Release(stored, lines=dict[str, line]).actor.lines == {"first": line(sku="pear", count=2, rebate=Decimal(2))}
