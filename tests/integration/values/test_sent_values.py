"""Values arrive as they were sent through the blocking API and in a child, which a simulation cannot run.

tests/property/values/test_sent_values_law.py has the law for members and clients.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from pydantic import BaseModel, field_validator

from clusterkit import GenServer, UnsupportedPayload, call, cast, sync
from tests.integration.values.matrix.forms import shape
from tests.support.nodes import COOKIE

pytestmark = pytest.mark.slow
BERLIN = ZoneInfo("Europe/Berlin")


class Login(BaseModel):
    password: str

    @field_validator("password")
    @classmethod
    def hashed(cls, password):
        return f"hash of {password}"


@dataclass
class Booking:
    starts: datetime
    reminders: list[datetime | time]
    login: Login
    history: list[str]
    detail: Any

    def __post_init__(self):
        self.history.append("created")


def booking():
    repeated, skipped = (
        datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
        datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN),
    )
    reminders = [repeated, skipped, repeated.replace(tzinfo=None), time(2, 30, fold=1)]
    return Booking(repeated, reminders, Login(password="secret"), [], {"weights": [np.array([1, 2], "int16")]})


class Desk(GenServer):
    @cast
    async def note(self, value: Booking) -> None:
        self._seen = shape(value)

    @call
    async def seen(self) -> str:
        return self._seen

    @call
    async def give(self) -> Booking:
        return booking()

    @call
    async def items(self) -> AsyncIterator[Booking]:
        yield booking()

    @call
    async def stored(self) -> str:
        return shape(await self.node.store("bookings", type=Booking).get("key"))


async def serve(node):
    await node.start(Desk(), name="desk")


@pytest.fixture(scope="module")
def ends():
    """The blocking ways in, and the nodes that have a desk."""
    with sync.Node("parent@127.0.0.1:0", cookie=COOKIE) as node:
        node.run(lambda member: member.ring.join("sent"))
        node.run(serve)
        [child] = node.start_processes(serve, 1).nodes
        with sync.connect([node.id.address], cookie=COOKIE) as client:
            yield {"member": node, "client": client, "parent": node.id, "child": child}


@pytest.mark.parametrize("host", ["parent", "child"])
@pytest.mark.parametrize("via", ["member", "client"])
def test_a_value_arrives_as_it_was_sent(ends, via, host):
    desk, expected = ends[via].ref(Desk, "desk", on=ends[host]), shape(booking())

    desk.cast(Desk.note, sent := booking())
    sent.reminders.clear()
    assert desk.call(Desk.seen) == expected
    assert shape(desk.call(Desk.give)) == expected
    with desk.stream(Desk.items) as items:
        assert [*map(shape, items)] == [expected]

    store = ends[via].store("bookings", type=Booking)
    store.put("key", booking())
    assert shape(store.update("key", lambda old: old)) == expected
    assert desk.call(Desk.stored) == expected

    sent.detail = [object()]
    with pytest.raises(UnsupportedPayload, match=r"args\[0\]\.detail\[0\]"):
        desk.cast(Desk.note, sent)
