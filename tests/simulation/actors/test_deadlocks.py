"""Deadlocks that no single call chain shows: exactly one call is refused, and mere queueing is not a cycle."""

import asyncio
from typing import Any

import pytest

from clusterkit import CallCycle, CallTimeout, Child, GenServer, Supervisor, call
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.deadlocks import WAITERS
from clusterkit.runtime import rng
from clusterkit.testing import SimCluster
from tests.support.carts import actor_ring, key_owned_by

pytestmark = pytest.mark.simulation(seed=1)


class Account(GenServer):
    async def init(self) -> None:
        if self.key.startswith("child of "):
            await self.relay([self.key.removeprefix("child of ")])

    @call
    async def relay(self, path: list[str], after: float = 0.0) -> str:
        await asyncio.sleep(after)
        return await self.node.actors(Account)[path[0]].relay(path[1:]) if path else "done"

    @call
    async def give_up_on(self, path: list[str]) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(self.node.actors(Account)[path[0]].relay(path[1:], 0.5), 0.1)
        await asyncio.sleep(2)


async def outcomes(*calls: Any) -> list[str]:
    results = await asyncio.gather(*calls, return_exceptions=True)
    return sorted(result if isinstance(result, str) else type(result).__name__ for result in results)


@pytest.mark.half_long
@pytest.mark.parametrize("members", ["aa", "ab", "abc", "abcabcab"])
@pytest.mark.parametrize("detours", [False, True])
async def test_exactly_one_call_of_a_cycle_is_refused_and_the_others_succeed(members: str, detours: bool) -> None:
    async with actor_ring(Account) as sim:
        accounts = sim["a"].actors(Account).with_(timeout=1)
        keys = [key_owned_by(accounts, member, f"k{number}") for number, member in enumerate(members)]
        paths = [[f"via {key}", key] if detours else [key] for key in [*keys[1:], keys[0]]]
        results = await outcomes(*(accounts[key].relay(path, 0.2) for key, path in zip(keys, paths, strict=True)))
        assert results == ["CallCycle"] + ["done"] * (len(keys) - 1)
        assert sum(node.stats()["cycles"] for node in sim.running) == 1


@pytest.mark.parametrize("owner", "ab")
async def test_a_cycle_through_the_init_of_a_key(owner: str) -> None:
    async with actor_ring(Account) as sim:
        accounts = sim["a"].actors(Account).with_(timeout=1)
        key = key_owned_by(accounts, owner)
        with pytest.raises(CallCycle):
            await accounts[key].relay([f"child of {key}"])
        assert await accounts[f"child of {key}"].relay([]) == "done"


async def test_a_cycle_through_the_terminate_of_a_key() -> None:
    seen = []

    class Guest(GenServer):
        @call
        async def leave(self) -> None:
            self.delete_state()

        @call
        async def greet(self, other: str = "") -> str:
            await asyncio.sleep(0.3)
            return await self.node.actors(Guest)[other].greet() if other else "done"

        async def terminate(self, reason: object) -> None:
            if reason == "normal":
                await asyncio.sleep(0.1)
                seen.extend(await outcomes(*(self.node.actors(Guest)[key].greet() for key in ("host", self.key))))

    async with actor_ring(Guest) as sim:
        guests = sim["a"].actors(Guest).with_(timeout=2)
        await guests["ada"].leave()
        assert await guests["host"].greet("ada") == "done"
        assert seen == ["CallCycle", "CallCycle"]


class Boss(GenServer):
    @call
    async def ping(self) -> str:
        return "done"

    @call(concurrent=True)
    async def peek(self) -> str:
        return "done"

    @call
    async def ask(self, other: str, handler: str) -> str:
        await asyncio.sleep(0.1)
        return await self.node.ref(Boss, other).call(handler)

    @call
    async def hire(self, when: str) -> list[str]:
        await self.node.stop(await self.node.start(worker := Worker("boss", when)))
        return worker.seen


class Worker(GenServer):
    def __init__(self, boss: str, when: str) -> None:
        self.boss, self.when, self.seen = boss, when, []

    async def init(self) -> None:
        await self.terminate("init")

    async def terminate(self, reason: object) -> None:
        if reason == self.when:
            self.seen += await outcomes(self.node.ref(GenServer, self.boss).with_(timeout=1).call("ping"))


@pytest.mark.parametrize("when", ["init", "normal"])
async def test_a_cycle_through_an_actor_that_a_handler_starts_or_stops(when: str) -> None:
    async with SimCluster("a") as sim:
        assert await (await sim["a"].start(Boss(), name="boss")).proxy.hire(when) == ["CallCycle"]


async def test_a_child_that_calls_its_starting_supervisor() -> None:
    worker = Worker("tree", "init")
    tree = type("Tree", (Supervisor,), {"children": lambda _: [Child(lambda: worker)]})
    async with SimCluster("a") as sim:
        await sim["a"].start(tree(), name="tree")
        assert worker.seen == ["CallCycle"]


async def test_a_concurrent_handler_skips_the_queue_instead_of_being_refused_as_a_cycle() -> None:
    async with SimCluster("a") as sim:
        one, two = [(await sim["a"].start(Boss(), name=name)).proxy for name in ("one", "two")]
        calls = one.ask("two", "peek"), two.ask("one", "peek"), one.ping(), two.ping()
        assert await outcomes(*calls) == ["done"] * 4


async def test_a_queue_behind_a_slow_handler_is_no_cycle() -> None:
    async with actor_ring(Account) as sim:
        accounts = sim["a"].actors(Account)
        line = [accounts[f"k{number}"].relay([f"k{number - 1}"], 0.1) for number in range(1, 12)]
        assert await outcomes(accounts["k0"].relay([], 3), *line) == ["done"] * 12


@pytest.mark.parametrize("owner", "ab")
async def test_a_handler_that_has_given_up_its_call_is_in_no_cycle(owner: str) -> None:
    async with actor_ring(Account) as sim:
        accounts = sim["a"].actors(Account)
        ada, bob, eve = (
            key_owned_by(accounts, "a", "ada"),
            key_owned_by(accounts, owner, "bob"),
            key_owned_by(accounts, "c", "eve"),
        )
        _, *results = await asyncio.gather(accounts[ada].give_up_on([bob, eve]), accounts[eve].relay([ada], 0.2))
        assert (results, sum(node.stats()["cycles"] for node in sim.running)) == (["done"], 0)


@pytest.mark.half_long
@pytest.mark.simulation(seeds=3)
async def test_random_transfers_never_time_out() -> None:
    async with actor_ring(Account) as sim:
        chance, keys = rng("transfers"), [f"k{number}" for number in range(8)]
        accounts = sim["a"].actors(Account).with_(timeout=30)
        paths = [chance.sample(keys, chance.choice([2, 3])) for _ in range(40)]
        results = await outcomes(*(accounts[path[0]].relay(path[1:], chance.random() / 20) for path in paths))
        assert set(results) == {"CallCycle", "done"}


async def test_a_member_that_does_not_answer_leaves_the_cycle_to_its_timeout() -> None:
    async with actor_ring(Account) as sim:
        accounts = sim["a"].actors(Account).with_(timeout=1)
        with pytest.raises(TypeError, match="list of turns"):
            await sim["a"].kernel.call(Address(sim["b"].id, WAITERS), "", (7,), {}, 1)
        assert await sim["a"].kernel.call(Address(sim["b"].id, WAITERS), "", (["odd", "b/1/9:9/x"],), {}, 1) == [[], []]
        for node in sim.running:
            del node.kernel.inbound.handlers[WAITERS]
        ada, bob = key_owned_by(accounts, "a"), key_owned_by(accounts, "b")
        results = await outcomes(accounts[ada].relay([bob], 0.1), accounts[bob].relay([ada], 0.1))
        assert set(results) <= {CallTimeout.__name__, "done"}
        assert [node.stats()["dead_letters"] for node in sim.running] == [0, 0, 0]
