"""Arguments and results arrive as the handler's annotations say, however the message is sent."""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np
import numpy.typing as npt
import pytest
from pydantic import BaseModel

from clusterkit import GenServer, NoReply, Stop, UnsupportedPayload, call, cast, on, register_type
from clusterkit.node.admin.sending import call_actor
from clusterkit.testing import isolated
from tests.conftest import NodeFactory, eventually
from tests.integration.actors.actor_locations import Place, place_of

DAY, PI = date(2026, 1, 2), Decimal("3.140")


class Shape(Enum):
    ROUND = "round"


class Point(NamedTuple):
    x: int
    y: Decimal


class Order(BaseModel):
    due: date
    prices: dict[int, Decimal]


@dataclass
class Parcel:
    order: Order
    files: set[Path]


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents


register_type(Money, pack=lambda money: money.cents, unpack=Money)


class Shop(GenServer):
    def __init__(self) -> None:
        self.seen: list[Any] = []

    @call
    async def after(self, day: date, by: timedelta = timedelta(1), *more: timedelta, **others: timedelta) -> date:
        self.seen.append(day)
        return day + sum([*more, *others.values()], by)

    @call
    async def ship(self, parcel: Parcel, shape: Shape | None = None) -> tuple[Parcel, Shape | None]:
        self.seen.append((parcel, shape))
        return parcel, shape

    @call
    async def scale(self, values: npt.NDArray[np.float64], by: Decimal) -> npt.NDArray[np.float64]:
        return values * float(by)

    @call
    async def total(self, values: list[float]) -> float:
        return np.sum(values, dtype=np.float32)  # type: ignore[return-value]

    @call
    async def pay(self, money: Money) -> Money:
        return Money(money.cents + 1)

    @call
    async def later(self, day: date) -> dict[UUID, date]:
        return self.defer(self.caller, self._later(day))

    async def _later(self, day: date) -> dict[UUID, date]:
        return {UUID(int=1): day}

    @call
    async def at_once(self, point: Point) -> Point:
        await self.reply(self.caller, point)
        raise NoReply

    @call
    async def last(self) -> set[date]:
        raise Stop(reply={DAY})

    @call
    async def loose(self, number: int) -> int:
        return number

    @call
    async def untyped(self, value):  # type: ignore[no-untyped-def]
        return value

    @cast
    async def note(self, day: date, *, point: Point | None = None) -> None:
        self.seen.append((day, point))

    @on("event")
    def event(self, data: frozenset[int]) -> Decimal:
        self.seen.append(data)
        return PI


class Branch(Shop):
    """Its own method lacks the annotations; those of `Shop` hold."""

    @call
    async def after(self, day, by=None, *more, **others):  # type: ignore[no-untyped-def]
        return await super().after(day, by or timedelta(2))


PARCEL = Parcel(Order(due=DAY, prices={1: PI}), {Path("a"), Path("b/c")})


@pytest.fixture(params=["here", "there"])
async def place(request: pytest.FixtureRequest, start_node: NodeFactory) -> Place:
    return await place_of(start_node, request.param)


async def test_call_arguments_and_results_keep_their_annotated_types(place: Place) -> None:
    shop = Shop()
    ref: Any = await place.start(shop, "shop")
    day = DAY + timedelta(1)
    assert await ref.call(Shop.after, DAY) == day
    assert await ref.proxy.after(DAY, timedelta(2), timedelta(3), timedelta(4), x=timedelta(5)) == date(2026, 1, 16)
    assert await ref.proxy.after(day=DAY, by=timedelta(2)) == date(2026, 1, 4)
    assert await ref.call("after", DAY) == day  # an event by name, too
    assert await ref.call(Shop.ship, PARCEL, Shape.ROUND) == (PARCEL, Shape.ROUND)
    assert shop.seen == [DAY] * 4 + [(PARCEL, Shape.ROUND)]
    assert np.array_equal(await ref.call(Shop.scale, np.arange(4.0), PI), np.arange(4.0) * 3.14)
    assert await ref.call(Shop.total, [1.5, 2.0]) == 3.5
    assert (await ref.call(Shop.pay, Money(5))).cents == 6


async def test_deferred_explicit_and_stop_replies_keep_their_annotated_types(place: Place) -> None:
    ref: Any = await place.start(Shop(), "shop")
    assert await ref.call(Shop.later, DAY) == {UUID(int=1): DAY}
    point = await ref.call(Shop.at_once, Point(1, PI))
    assert point == Point(1, PI)
    assert type(point) is Point
    assert await ref.call(Shop.last) == {DAY}


async def test_cast_and_event_arguments_keep_their_annotated_types(place: Place) -> None:
    shop = Shop()
    ref: Any = await place.start(shop, "shop")
    await ref.cast(Shop.note, DAY, point=Point(1, PI))
    await ref.proxy.note(DAY)
    assert await ref.call(Shop.event, frozenset({1})) == PI
    assert await ref.call("event", frozenset({2})) == PI
    await ref.cast("event", frozenset({3}))
    await eventually(lambda: len(shop.seen) == 5)
    assert shop.seen == [(DAY, Point(1, PI)), (DAY, None), frozenset({1}), frozenset({2}), frozenset({3})]


async def test_a_subclass_that_does_not_annotate_has_the_annotations_of_its_base(place: Place) -> None:
    ref: Any = await place.start(Branch(), "shop")
    assert await ref.call(Shop.after, DAY) == date(2026, 1, 4)


async def test_multicall_and_abcast_use_the_annotated_types(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    for node in (a, b):
        await node.start(Shop(), name="shop")
    await a.ring.converged()
    after: Any = Shop.after
    replies = await a.multicall(["a", "b"], "shop", after, DAY)
    assert list(replies.ok.values()) == [DAY + timedelta(1)] * 2
    assert not (await a.abcast(["a", "b"], "shop", Shop.note, DAY)).failed


async def test_a_value_not_covered_by_the_annotation_is_rejected_by_the_sender(start_node: NodeFactory) -> None:
    place = await place_of(start_node, "there")
    shop = Shop()
    ref: Any = await place.start(shop, "shop")
    sends: list[Callable[[], Coroutine[Any, Any, Any]]] = [
        lambda: ref.call(Shop.after, PI),
        lambda: ref.cast(Shop.note, PI),
        lambda: ref.call(Shop.untyped, DAY),
        lambda: place.asker.ref(GenServer, "shop", on=ref.node).call("after", DAY),
    ]
    for send in sends:
        with pytest.raises(UnsupportedPayload) as caught:
            await send()
        assert caught.value.path == "args[0]"
    assert shop.seen == []
    assert await ref.call(Shop.loose, 1.5) == 1.5  # a plain value is accepted even if it does not match the annotation
    assert await ref.call(Shop.loose, {"a": [1]}) == {"a": [1]}
    assert await ref.call(Shop.untyped, (1, 2)) == [1, 2]


async def test_a_caller_without_the_actor_class_receives_plain_values(start_node: NodeFactory) -> None:
    place = await place_of(start_node, "there")
    ref: Any = await place.start(Shop(), "shop")
    unknown = place.asker.ref(GenServer, "shop", on=ref.node)
    assert await unknown.call("event", [1]) == "3.140"
    assert await unknown.call("last") == ["2026-01-02"]


async def test_an_isolated_actor_converts_payloads_like_a_remote_actor() -> None:
    async with isolated(Shop()) as ref:
        shop: Any = ref
        assert await shop.call(Shop.after, DAY) == DAY + timedelta(1)
        assert await shop.call(Shop.ship, PARCEL) == (PARCEL, None)
        await shop.cast(Shop.note, DAY)
        with pytest.raises(UnsupportedPayload):
            await shop.call(Shop.untyped, DAY)


async def test_the_command_line_gets_plain_values_from_local_and_remote_actors(start_node: NodeFactory) -> None:
    place = await place_of(start_node, "there")
    for node in (place.asker, place.home):
        await node.start(Shop(), name="shop")
        answer = await call_actor(place.asker, node.id.name, "shop", "event", [[1]], {}, 5.0)
        assert answer["value"] == "3.140"
