"""`CallCycle` is raised only if no wait in the cycle can end by itself."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from clusterkit import CallCycle, CallTimeout, GenServer, call, deadline
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from tests.support.carts import actor_ring, key_owned_by

pytestmark = pytest.mark.simulation(seed=1)

SHORT, LONG = 1.5, 60
OWN_TIMEOUT = ["with_", "with_ and retry", "deadline", "with_ in gather"]
LOOSE = ["timeout", "wait_for", "wait with a timeout", "first", "as_completed", "background"]
FIRM = ["await", "retry", "long with_", "long timeout", "long wait_for", "task", "gather", "shield", "group", "all"]


async def wait_for_tip(ref: Any, how: str) -> None:  # noqa: C901
    def task(work: Any = None) -> asyncio.Task[Any]:
        started = asyncio.create_task(work or ref.call("tip"))
        started.add_done_callback(lambda done: done.cancelled() or done.exception())
        return started

    match how:
        case "await":
            await ref.call("tip")
        case "retry":
            await ref.with_(retry=2).call("tip")
        case "with_" | "long with_":
            await ref.with_(timeout=LONG if "long" in how else SHORT).call("tip")
        case "with_ and retry":
            await ref.with_(timeout=SHORT, retry=2).call("tip")
        case "with_ in gather":
            await asyncio.gather(ref.with_(timeout=SHORT).call("tip"), asyncio.sleep(1))
        case "deadline":
            with deadline(SHORT):
                await ref.call("tip")
        case "timeout" | "long timeout":
            async with asyncio.timeout(LONG if "long" in how else SHORT):
                await ref.call("tip")
        case "wait_for" | "long wait_for":
            await asyncio.wait_for(ref.call("tip"), LONG if "long" in how else SHORT)
        case "wait with a timeout":
            await asyncio.wait([task()], timeout=SHORT)
        case "first":
            await asyncio.wait([task(), task(asyncio.sleep(SHORT))], return_when=asyncio.FIRST_COMPLETED)
        case "as_completed":
            await next(iter(asyncio.as_completed([task(), task(asyncio.sleep(SHORT))])))
        case "background":
            task()
            await asyncio.sleep(SHORT)
        case "task":
            await task()
        case "gather":
            await asyncio.gather(ref.call("tip"), asyncio.sleep(0.3))
        case "shield":
            await asyncio.shield(task())
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(ref.call("tip"))
        case "all":
            await asyncio.wait([task()])


class Shop(GenServer):
    @call
    async def page(self, how: str, on: str) -> None:
        await asyncio.sleep(0.1)
        with suppress(CallTimeout, TimeoutError, CallCycle):
            await wait_for_tip(self.node.ref(Adviser, "adviser", on=on), how)

    @call
    async def stock(self) -> int:
        return 7


class Adviser(GenServer):
    def __init__(self, *, calls_back: bool) -> None:
        self.calls_back = calls_back
        self.seen: list[Any] = []

    @call
    async def tip(self) -> None:
        if self.calls_back:
            await self.refresh()

    @call
    async def refresh(self) -> None:
        await asyncio.sleep(0.1)
        try:
            self.seen.append(await self.node.ref(Shop, "shop", on="a").call(Shop.stock))
        except CallCycle:
            self.seen.append("cycle")


@pytest.mark.parametrize("calls_back", [False, True], ids=["independent", "chain"])
@pytest.mark.parametrize("on", "ab")
@pytest.mark.parametrize("how", OWN_TIMEOUT + LOOSE + FIRM)
async def test_only_waits_that_cannot_end_by_themselves_count_as_a_deadlock(
    how: str, on: str, calls_back: bool
) -> None:
    async with SimCluster(2) as sim:
        shop = await sim["a"].start(Shop(), name="shop")
        ref = await sim[on].start(adviser := Adviser(calls_back=calls_back), name="adviser")
        began = now()
        await asyncio.gather(shop.call(Shop.page, how, on), *([] if calls_back else [ref.call(Adviser.refresh)]))
        took = now() - began
        await asyncio.sleep(1)
        cycles = sum(node.stats()["cycles"] for node in sim.running)
        if how in FIRM or (calls_back and how in OWN_TIMEOUT):
            assert (cycles, took < SHORT) == (1, True)
        else:
            assert (cycles, adviser.seen) == (0, [7])


class Account(GenServer):
    @call
    async def pay(self, other: str) -> str:
        await asyncio.sleep(0.2)
        await self.node.actors(Account)[other].receive()
        return "paid"

    @call
    async def try_to_pay(self, other: str) -> str:
        await asyncio.sleep(0.2)
        with suppress(CallTimeout):
            await self.node.actors(Account).with_(timeout=SHORT)[other].receive()
        return "tried"

    @call
    async def receive(self) -> None: ...


async def test_an_actor_by_key_with_a_short_timeout_is_not_part_of_a_deadlock() -> None:
    async with actor_ring(Account) as sim:
        accounts = sim["a"].actors(Account)
        ada, bob = key_owned_by(accounts, "a", "ada"), key_owned_by(accounts, "b", "bob")
        assert await asyncio.gather(accounts[ada].try_to_pay(bob), accounts[bob].pay(ada)) == ["tried", "paid"]


async def test_a_cycle_is_detected_once_a_short_timeout_no_longer_breaks_it() -> None:
    class Stubborn(GenServer):
        @call
        async def ask(self, other: str) -> None:
            await asyncio.sleep(0.1)
            ref = self.node.ref(Stubborn, other)
            with suppress(CallTimeout):
                await ref.with_(timeout=1).call(Stubborn.answer)
            await ref.call(Stubborn.answer)

        @call
        async def answer(self) -> None: ...

    async with SimCluster(1) as sim:
        x, y = [await sim["a"].start(Stubborn(), name=name) for name in "xy"]
        began = now()
        results = await asyncio.gather(x.call(Stubborn.ask, "y"), y.call(Stubborn.ask, "x"), return_exceptions=True)
        assert sorted(type(result).__name__ for result in results) == ["CallCycle", "NoneType"]
        assert 1 < now() - began < 2
