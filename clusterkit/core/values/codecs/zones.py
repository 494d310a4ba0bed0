"""Keeps the time zone and the ``fold`` of annotated datetimes and times. This module is pure.

A *zone text* is the fold, a comma, and then the key of a `ZoneInfo`, or ``=`` and the name of a `timezone`, or nothing.
It travels where a reader may ignore it and still gets the same instant:

- A field of a dataclass or model is a msgpack timestamp. Its object has the mark ``@name:3600,0,Europe/Berlin``, with
  the UTC offset in seconds before the zone text.
- Any other datetime, and a time, is tagged ISO text with the zone text as its only mark.

A datetime in UTC needs neither. If the reader's rules for a zone differ from the writer's, the instant is kept.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta, timezone
from functools import lru_cache
from typing import Any
from zoneinfo import ZoneInfo

import msgpack

from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.field_checks import Mismatch, shown, summary

ZONE_MARK = "@"
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
NO_ZONE = "0,"


def zone_name(moment: Any) -> str:
    """Return the name of a fixed offset, such as the "CET" of `datetime.astimezone`, or "" if it has no own name."""
    name: str = moment.tzname()
    return "" if name == timezone(moment.utcoffset()).tzname(None) else name


def zone_text(moment: datetime | time) -> str:
    """Return what the ISO text of a datetime or a time lacks. That may be `NO_ZONE`."""
    zone = moment.tzinfo
    if type(zone) is timezone and zone is not UTC and (name := zone_name(moment)):
        return f"{moment.fold},={name}"
    key = getattr(zone, "zone", None) if type(zone).__module__.startswith("pytz.") else None  # not `pytz.utc`
    return f"{moment.fold},{_known(zone.key if isinstance(zone, ZoneInfo) else key)}"


@lru_cache(maxsize=1024)
def _known(key: str | None) -> str:
    """Return a key unless it names no zone here, as the key of a `ZoneInfo` that was read from a file may."""
    with suppress(KeyError, ValueError, OSError):
        return key if key and ZoneInfo(key) else ""
    return ""


def find_zone(key: str) -> ZoneInfo:
    """Return the zone with an IANA key. Raises `ValueError`."""
    try:
        return ZoneInfo(key)
    except KeyError as error:
        raise ValueError(f"this machine does not know the time zone {shown(key)}: install tzdata") from error


def in_zone(moment: Any, text: str) -> Any:
    """Give a zone text to a datetime or a time that has the writer's UTC offset, or none. Raises `ValueError`."""
    fold, _, name = text.partition(",")
    zone = timezone(moment.utcoffset(), name[1:]) if name[:1] == "=" else find_zone(name) if name else moment.tzinfo
    made = moment.replace(tzinfo=zone, fold=int(fold))  # `astimezone` would move a time in the gap of summer time
    return made if made.utcoffset() == moment.utcoffset() else moment.astimezone(zone)


def timestamp_of(moment: datetime) -> msgpack.Timestamp:
    """Return the instant of a datetime of any class. msgpack takes only the exact class."""
    since = datetime.__sub__(moment, EPOCH)
    return msgpack.Timestamp(since.days * 86_400 + since.seconds, since.microseconds * 1_000)


def mark_zones(node: Tagged, names: Iterable[str]) -> Tagged:
    """Turn the datetimes with a zone among the fields ``names`` of a packed object into timestamps and marks."""
    for name in names:
        moment = part.source if type(part := node.value.get(name)) is Tagged else part
        offset = moment.utcoffset() if isinstance(moment, datetime) and moment.tzinfo else None
        if offset is not None and ((text := zone_text(moment)) != NO_ZONE or offset):
            mark = f"{ZONE_MARK}{name}:{offset.total_seconds():.12g},{text}"
            node.value[name], node.unset = moment, [*dict.fromkeys([*(node.unset or ()), mark])]
    return node


def with_zones(node: Any) -> Any:
    """Return the datetime for a parsed node that has one with a zone, and otherwise the node.

    The fields of an object get the zones of its marks. Raises `Mismatch`.
    """
    try:
        if node.tag == "datetime" and (moment := datetime.fromisoformat(node.value)).tzinfo:
            return in_zone(moment, node.unset[0])
        for mark in node.unset if type(node.value) is dict else ():
            if type(mark) is str and mark[:1] == ZONE_MARK:
                name, _, zone = mark[1:].partition(":")
                seconds, _, text = zone.partition(",")
                if isinstance(part := node.value.get(name), datetime):
                    node.value[name] = in_zone(part.astimezone(timezone(timedelta(seconds=float(seconds)))), text)
    except Exception as error:  # the errors of a damaged file of zones have no common base
        raise Mismatch(f"a datetime cannot be read: {summary(error)}") from error
    return node
