"""A long list is packed in runs. A run that has not changed is not packed again, and the result is the same."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from clusterkit.errors import UnsupportedPayload
from clusterkit.services.keyed.fields import packing
from clusterkit.services.keyed.fields.saved_values import forms_of, shapes_of, zones_of
from clusterkit.services.keyed.fields.schema import Schema

ZONES = [UTC, ZoneInfo("Europe/Paris"), ZoneInfo("Asia/Tokyo")]


@dataclass
class Line:
    text: str
    details: Any = None
    price: Decimal | None = None


class Note(BaseModel):
    text: str = ""
    details: Any = None


class Room:
    opened: list[datetime]
    lines: list[Line | Note]
    closed: list[datetime]


def everything(packed):
    return bytes(packed), repr([part(packed) for part in (zones_of, shapes_of, forms_of)])


def change(room, chance):
    moment = datetime(2024, 7, 1, tzinfo=chance.choice(ZONES))
    details = chance.choice([(1, 2), [1, 2], moment, True, 1, 1.0, b"x", bytearray(b"x"), None])
    new = chance.choice([Line("new"), Line("", details), Line("", price=Decimal(chance.randrange(9))), Note(text="")])
    lines, index = room.lines, chance.randrange(len(room.lines))
    chance.choice(
        [
            lambda: lines.append(new),
            lambda: lines.extend(Line("same") for _ in range(chance.randrange(40))),
            lambda: lines.insert(index, new),
            lambda: lines.__setitem__(index, new),
            lambda: lines.__delitem__(slice(index + 1, index + 30)),
            lambda: setattr(lines[index], "details", details),
            lambda: setattr(lines[0], "details", details),
            lambda: setattr(lines[index], "text", "changed"),
            lambda: chance.choice([room.opened, room.closed]).extend([moment] * 5),
        ]
    )()


@pytest.mark.parametrize("run", [3, 20])
def test_the_result_is_that_of_packing_the_whole_state(monkeypatch, run):
    monkeypatch.setattr(packing, "_RUN", run)
    schema, chance = Schema(Room, Room), Random(run)
    room = schema.new()
    room.lines = [Line(f"line {number}") for number in range(60)]
    last = schema.pack(room, {})
    for _ in range(200):
        change(room, chance)
        room.closed.append(datetime(2024, 1, 1, tzinfo=ZONES[1]))  # a bytearray is noticed only with another change
        last = schema.pack(room, {}, last)
        with monkeypatch.context() as patch:
            patch.setattr(packing, "_SMALL", 1 << 60)
            assert everything(last) == everything(schema.pack(room, {}))


def long_room(schema):
    room = schema.new()
    room.lines = [Line(f"line {number}") for number in range(1_000)]
    return room, schema.pack(room, {})


def test_only_the_runs_that_have_changed_are_packed(monkeypatch):
    room, last = long_room(schema := Schema(Room, Room))
    lengths, pack_field = [], packing.StatePacker.pack_field
    monkeypatch.setattr(
        packing.StatePacker, "pack_field", lambda *given: lengths.append(len(given[2])) or pack_field(*given)
    )
    room.lines[200].text = "changed"
    room.lines.append(Line("new"))
    last = schema.pack(room, {}, last)
    assert lengths == [128, 1_001 % 128]
    room.lines[0].details = bytearray(b"has the fingerprint of bytes, so no run can be trusted")
    schema.pack(room, {}, last)
    assert sum(lengths[2:]) == 1_001


def test_an_error_names_the_index_in_the_whole_list():
    room, last = long_room(schema := Schema(Room, Room))
    room.lines[700].details = object()
    with pytest.raises(UnsupportedPayload, match=r"\[700\]"):
        schema.pack(room, {}, last)


def test_a_list_is_packed_whole_if_a_run_has_no_fingerprint(monkeypatch):
    room, last = long_room(schema := Schema(Room, Room))
    room.lines.append(Line("new"))
    expected, take = everything(schema.pack(room, {})), packing.Fingerprinter.take
    monkeypatch.setattr(
        packing.Fingerprinter, "take", lambda own, values: take(own, values) if values.keys() - {"lines"} else None
    )
    assert everything(schema.pack(room, {}, last)) == expected
