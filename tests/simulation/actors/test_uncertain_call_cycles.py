"""Cycles in which the program's own code may end a wait: time decides whether they are deadlocks."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress

import anyio
import pytest

from clusterkit import CallCycle, GenServer, call
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from tests.support.carts import actor_ring

pytestmark = pytest.mark.simulation(seed=1)

HOWS = ["anyio", "generator", "class", "stack", "timer", "hidden", "task"]


@asynccontextmanager
async def wrapped(seconds):
    async with asyncio.timeout(seconds):
        yield


class Limit:
    def __init__(self, seconds):
        self.seconds = seconds

    def __enter__(self):
        self.timer = asyncio.get_running_loop().call_later(self.seconds, asyncio.current_task().cancel)

    def __exit__(self, kind, *_):
        self.timer.cancel()
        return kind is asyncio.CancelledError


async def with_timer(ask, seconds):
    timer = asyncio.get_running_loop().call_later(seconds, asyncio.current_task().cancel)
    try:
        await ask()
    except asyncio.CancelledError:
        pass
    finally:
        timer.cancel()


async def pages(ask, seconds):
    async with asyncio.timeout(seconds):
        page = await ask()
    yield page


async def limited(ask, how, seconds):
    with suppress(TimeoutError):
        match how:
            case "anyio":
                with anyio.move_on_after(seconds):
                    await ask()
            case "generator":
                async with wrapped(seconds):
                    await ask()
            case "class":
                with Limit(seconds):
                    await ask()
            case "stack":
                async with AsyncExitStack() as stack:
                    await stack.enter_async_context(asyncio.timeout(seconds))
                    await ask()
            case "timer":
                await with_timer(ask, seconds)
            case "hidden":
                async for _ in pages(ask, seconds):
                    pass
            case "task":
                await asyncio.gather(limited(ask, "class", seconds))
            case "asyncio":
                await asyncio.wait_for(ask(), seconds)
            case "plain":
                await ask()


class Player(GenServer):
    @call
    async def look(self, path: list[list[str]], how: str = "plain", seconds: float = 0, after: float = 0.1) -> str:
        if not path:
            return "seen"
        await asyncio.sleep(after)
        (name, node), rest = path[0], path[1:]
        await limited(lambda: self.node.ref(Player, name, on=node).call(Player.look, rest), how, seconds)
        return "done"


async def outcomes(*calls):
    results = await asyncio.gather(*calls, return_exceptions=True)
    return sorted(result if isinstance(result, str) else type(result).__name__ for result in results)


async def two_players(sim, on):
    return await sim["a"].start(Player(), name="ada"), await sim[on].start(Player(), name="bob")


@pytest.mark.parametrize("is_chain", [False, True], ids=["independent", "chain"])
@pytest.mark.parametrize("on", "ab")
@pytest.mark.parametrize("how", HOWS)
async def test_a_wait_is_left_to_end_by_itself_and_is_refused_if_it_does_not(how, on, is_chain):
    async with SimCluster(2) as sim:
        ada, bob = await two_players(sim, on)
        for seconds, cycles in [(4, 0), (60, 1)]:
            if is_chain:
                found = await outcomes(ada.call(Player.look, [["bob", on], ["ada", "a"]], how, seconds))
            else:
                first = ada.call(Player.look, [["bob", on]], how, seconds)
                found = await outcomes(first, bob.call(Player.look, [["ada", "a"]]))
            assert [each for each in found if each != "done"] == ["CallCycle"] * cycles
            assert sum(node.stats()["cycles"] for node in sim.running) == cycles
            await asyncio.sleep(1)


@pytest.mark.parametrize("short", ["ada", "bob"])
@pytest.mark.parametrize("on", "ab")
async def test_a_deadlock_is_reported_before_the_earliest_timeout_on_its_cycle(short, on):
    async with SimCluster(2) as sim:
        ada, bob = await two_players(sim, on)
        first = ada.with_(timeout=2 if short == "ada" else 30).call(Player.look, [["bob", on]], "class", 60)
        second = bob.with_(timeout=2 if short == "bob" else 30).call(Player.look, [["ada", "a"]])
        assert await outcomes(first, second) == ["CallCycle", "done"]


async def test_the_timeout_of_a_call_outside_the_cycle_does_not_hasten_the_decision():
    async with SimCluster(1) as sim:
        ada, bob = await two_players(sim, "a")
        eve = (await sim["a"].start(Player())).with_(timeout=1)
        calls = ada.call(Player.look, [["bob", "a"]], "anyio", 3), bob.call(Player.look, [["ada", "a"]])
        assert await outcomes(*calls, eve.call(Player.look, [["ada", "a"]])) == ["CallTimeout", "done", "done"]


@pytest.mark.parametrize("how", [*HOWS, "asyncio"])
async def test_a_call_to_the_caller_itself_is_refused_without_waiting(how):
    class Keyed(GenServer):
        @call
        async def look(self) -> None:
            await limited(self.node.actors(Keyed)[self.key].look, how, 3)

    async with actor_ring(Keyed) as sim:
        ada, _ = await two_players(sim, "a")
        for work in ada.call(Player.look, [["ada", "a"]], how, 3), sim["a"].actors(Keyed)["ada"].look():
            began = now()
            with pytest.raises(CallCycle, match="itself"):
                await work
            assert now() - began < 1


async def test_a_call_to_itself_that_outlives_the_wait_is_answered():
    class Patient(GenServer):
        @call
        async def ask(self) -> None:
            self.answer = asyncio.ensure_future(self.ref.call(Patient.tell))
            with contextmanager(lambda: (yield))(), suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(self.answer), 1)

        @call
        async def tell(self) -> int:
            return 7

    async with SimCluster(1) as sim:
        await (await sim["a"].start(actor := Patient())).call(Patient.ask)
        assert await actor.answer == 7
