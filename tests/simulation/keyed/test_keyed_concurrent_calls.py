"""Calls to the concurrent handlers of an actor by key, while members join and stop and there is no database."""

import asyncio

import pytest

from clusterkit import Actors, CallTimeout, GenServer, call, cast
from clusterkit.services.keyed.state.actor_state import ActorState
from clusterkit.testing import SimCluster
from tests.support.carts import actor_ring, key_owned_by
from tests.support.nodes import eventually

pytestmark = pytest.mark.simulation(seeds=2)


class Price(GenServer):
    value: int

    @cast
    async def put(self, value: int) -> None:
        self.value = value

    @call(concurrent=True)
    async def get(self) -> int:
        return self.value

    @call
    async def raise_and_ask(self, helper: str, *, passes_value: bool) -> int:
        self.value += 1
        await asyncio.sleep(1)
        other = self.node.actors(Price)[helper]
        return await (other.double(self.value) if passes_value else other.double_price_of(self.key))

    @call
    async def double(self, value: int) -> int:
        return 2 * value

    @call
    async def double_price_of(self, key: str) -> int:
        return 2 * await self.node.actors(Price)[key].get()


async def change_members(sim: SimCluster, change: str) -> None:
    await (sim.start("e") if change == "join" else sim.stop("d"))


@pytest.mark.parametrize("change", ["join", "stop"])
async def test_a_concurrent_read_sees_the_cast_before_it_while_the_members_change(change: str) -> None:
    async def put_and_get(number: int) -> list[int]:
        price, seen = prices[f"key-{number}"], []
        await asyncio.sleep(0.0003 * number)
        for value in range(1, 7):
            await price.put(value)
            await asyncio.sleep(0.001 * (number % 4))
            seen.append(await price.get())
        return seen

    async with actor_ring(Price, "abcd") as sim:
        prices = sim["a"].actors(Price)
        await asyncio.gather(*(prices[f"key-{number}"].get() for number in range(60)))
        changing = asyncio.create_task(change_members(sim, change))
        assert await asyncio.gather(*map(put_and_get, range(60))) == [[1, 2, 3, 4, 5, 6]] * 60
        await changing


class Comparisons:
    """Holds back each comparison of a state with the store, so that the test decides which finishes first."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.waiting: list[asyncio.Event] = []
        is_current = ActorState.is_current

        async def is_current_when_released(state: ActorState) -> bool:
            answer = await is_current(state)
            self.waiting.append(released := asyncio.Event())
            await released.wait()
            return answer

        monkeypatch.setattr(ActorState, "is_current", is_current_when_released)

    async def release_newest_first(self) -> None:
        await asyncio.sleep(0.1)
        while self.waiting:
            self.waiting.pop().set()
            await asyncio.sleep(0.1)


async def key_that_stays(sim: SimCluster, prices: Actors[Price]) -> str:
    """Start a key on "a", and stop another member, so that the key's next message waits for a comparison."""
    key = key_owned_by(prices, "a")
    await prices[key].get()
    await sim.stop("d")
    await sim.settle(strict=True)
    return key


@pytest.mark.parametrize("changes_again", [False, True])
@pytest.mark.parametrize("pause", [0, 0.05])
async def test_a_concurrent_read_waits_for_a_cast_whose_comparison_is_slow(
    pause: float, changes_again: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with actor_ring(Price, "abcd") as sim:
        prices = sim["a"].actors(Price)
        price = prices[await key_that_stays(sim, prices)]
        comparisons = Comparisons(monkeypatch)

        await price.put(1)
        if pause:  # otherwise both messages leave the mailbox together
            await asyncio.sleep(pause)
        reading = asyncio.create_task(price.get())
        await eventually(lambda: comparisons.waiting)
        if changes_again:
            await sim.stop("c")

        await comparisons.release_newest_first()
        assert await reading == 1


async def test_a_handler_reads_its_own_key_through_another_actor_while_other_keys_move() -> None:
    async with actor_ring(Price, "abcd") as sim:
        prices = sim["a"].actors(Price)
        key, helper = key_owned_by(prices, "b"), key_owned_by(prices, "c")
        asking = asyncio.create_task(prices[key].raise_and_ask(helper, passes_value=False))
        await asyncio.sleep(0.5)
        await sim.stop("d")
        assert await asking == 2


@pytest.mark.parametrize("caller", ["a", "c"])  # on "c", the call back also waits behind the first call in its route
async def test_a_call_back_to_a_moving_key_times_out_and_loses_no_change(caller: str) -> None:
    async with actor_ring(Price, "abcd") as sim:
        prices = sim[caller].actors(Price)
        key, helper = key_owned_by(prices, "d"), key_owned_by(prices, "c")
        asking = asyncio.create_task(prices.with_(timeout=2)[key].raise_and_ask(helper, passes_value=False))
        await asyncio.sleep(0.5)
        stopping = asyncio.create_task(sim.stop("d"))
        await asyncio.sleep(0.3)
        reading = asyncio.create_task(sim["b"].actors(Price)[key].get())

        with pytest.raises(CallTimeout):
            await asking
        assert await reading == 1
        await stopping


async def test_a_moving_actor_that_passes_its_value_gets_its_answer() -> None:
    async with actor_ring(Price, "abcd") as sim:
        prices = sim["a"].actors(Price)
        key, helper = key_owned_by(prices, "d"), key_owned_by(prices, "c")
        asking = asyncio.create_task(prices[key].raise_and_ask(helper, passes_value=True))
        await asyncio.sleep(0.5)
        await sim.stop("d")
        assert (await asking, await prices[key].get()) == (2, 1)
