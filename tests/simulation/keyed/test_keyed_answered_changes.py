"""A change that was acknowledged to its caller is saved, regardless of what the actor does next."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from clusterkit import GenServer, NotSaved, call
from tests.support.carts import Cart, actor_ring, key_owned_by
from tests.unit.keyed.releases import record

pytestmark = pytest.mark.simulation(seed=1)


class Lingering(Cart):
    async def terminate(self, reason: object) -> None:
        await asyncio.sleep(600)


@pytest.mark.parametrize("hangs", ["terminate", "handler"])
async def test_an_actor_that_hangs_while_its_node_closes_has_saved(hangs: str) -> None:
    async with actor_ring(Lingering, "abcz", save="after") as sim:
        carts = sim["z"].actors(Lingering)
        cart = carts[key_owned_by(carts, "b")]
        await cart.add("pear")
        if hangs == "handler":
            await cart.drop_in("fig", 600)
            await asyncio.sleep(0.1)
        await sim.stop("b")
        assert await cart.read() == {"pear": 1}


async def test_save_after_does_not_wait_for_a_slow_handler() -> None:
    async with actor_ring(Cart, "abcz", save="after") as sim:
        carts = sim["z"].actors(Cart)
        cart = carts[key_owned_by(carts, "b")]
        await cart.add("pear")
        await cart.drop_in("fig", 600)
        await asyncio.sleep(1)
        sim.crash("b", reset=True)
        await sim.settle(strict=True)
        assert await cart.read() == {"pear": 1}


@pytest.mark.parametrize(("then", "error"), [("crash", ZeroDivisionError), ("spoil", NotSaved), ("grow", NotSaved)])
async def test_save_after_keeps_what_was_answered_before_a_failure(then: str, error: type[Exception]) -> None:
    async with actor_ring(Cart, save="after") as sim:
        cart = sim["a"].actors(Cart)["ada"]
        await cart.add("pear")
        with pytest.raises(error):
            await cart.add_and(then)
        assert await cart.read() == {"pear": 1}


async def test_possible_loss_of_changes_to_a_large_busy_state_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with actor_ring(Cart, "a", save="after") as sim:
        cart = sim["a"].actors(Cart)["ada"]
        await cart.keep(bytes(100_000))
        await cart.add("pear")
        with pytest.raises(ZeroDivisionError):
            await cart.add_and("crash")
        assert await cart.keep(None) == bytes(100_000)
    assert "the last changes of Cart['ada'] may be lost" in caplog.text


async def test_a_change_of_the_time_zone_alone_is_saved() -> None:
    class Clock(GenServer):
        at: datetime = datetime(2030, 1, 1, tzinfo=UTC)

        @call
        async def move(self, zone: str) -> str:
            former, self.at = self.at, self.at.astimezone(ZoneInfo(zone))
            return str(former.tzinfo)

    async with actor_ring(Clock, "a", idle_timeout=1) as sim:
        for former, zone in (("UTC", "Europe/Paris"), ("Europe/Paris", "Europe/Rome"), ("Europe/Rome", "UTC")):
            assert await sim["a"].actors(Clock)["ada"].move(zone) == former
            await asyncio.sleep(2)


async def test_the_default_of_a_new_nested_field_is_saved_before_anybody_sees_it() -> None:
    @dataclass
    class Line:
        sku: str = ""
        number: int = field(default_factory=count().__next__)

    Line.__module__, Line.__qualname__ = "shop", "Line"

    def release(line: Any) -> Any:
        class Order(GenServer):
            lines: list[line]

            @call
            async def first(self) -> int:
                self.lines = self.lines or [line()]
                return getattr(self.lines[0], "number", -1)

        return Order

    async with actor_ring(Cart) as sim:
        await sim["a"].actors(release(record("dataclass", sku=(str, ""))))["7"].first()
        await sim.stop("a")
        order = sim["b"].actors(release(Line), idle_timeout=1)["7"]
        number = await order.first()
        await asyncio.sleep(2)
        assert await order.first() == number
