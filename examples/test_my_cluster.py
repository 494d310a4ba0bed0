"""How to test your own cluster: crash a node or split the network, with as many random seeds as you like."""

import asyncio

import pytest

from clusterkit import CallError, GenServer, Node, call
from clusterkit.testing import Conditions, SimCluster


class Account(GenServer):
    def __init__(self, owner: str, balance: int = 0) -> None:
        self.owner, self.balance = owner, balance

    @call
    async def withdraw(self, amount: int, after: float = 0.0) -> int:
        await asyncio.sleep(after)
        self.balance -= amount
        return self.balance


async def app(node: Node) -> None:  # runs on each node when it starts
    await node.start(Account(node.id.name, 10), name="account")


@pytest.mark.simulation(seeds=5)
async def test_a_crashed_node_comes_back_without_its_state() -> None:
    async with SimCluster(3, app=app) as sim:
        account = sim["a"].ref(Account, "account", on="c").proxy
        assert await account.withdraw(4) == 6
        sim.crash("c")
        with pytest.raises(CallError):
            await account.withdraw(4)
        await sim.start("c")  # runs `app` again
        await sim.settle(strict=True)
        assert await account.withdraw(0) == 10  # a new Account


@pytest.mark.simulation(seeds=20)
async def test_a_call_into_a_partition_fails_and_after_it_works() -> None:
    async with SimCluster(3, app=app, conditions=Conditions(latency=0.02, loss=0.01)) as sim:
        account = sim["a"].ref(Account, "account", on="c").proxy
        assert await account.withdraw(1) == 9
        sim.partition("a", ["b", "c"])
        with pytest.raises(CallError):
            await account.withdraw(1)
        await asyncio.sleep(600)
        sim.heal()
        await sim.settle(strict=True)
        assert await account.withdraw(0) in (8, 9)  # the call that failed may have run: err.executed says so


@pytest.mark.simulation(seeds=5)
async def test_a_restarted_node_has_the_same_name_and_another_life() -> None:
    async with SimCluster(2, app=app) as sim:
        account = sim["a"].ref(Account, "account", on="b")
        assert await account.call(Account.withdraw, 1) == 9
        async with sim["a"].monitor(account) as down:
            await sim.restart("b")
            assert (await down).reason == "noconnection"
        assert await account.call(Account.withdraw, 1) == 9  # the name finds the new one
