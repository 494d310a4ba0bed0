"""The recipe "Repeat a call safely" applies a deposit once, although its first reply never reaches the caller."""

import asyncio

import pytest

from clusterkit.testing import SimCluster, simulate
from tests.simulation.recipes.scenario import load


async def deposit_with_a_lost_reply(recipe, crashes):
    """Return the result of a second deposit of 10, whose first reply is late, or dies with its node."""
    async with SimCluster(3) as sim:
        account = sim["b"].actors(recipe.Account)["joe"]  # b leads its partition, so it can save without a
        assert await recipe.deposit(sim["a"], 10) == 10

        sim.cut("b", "a")
        second = asyncio.create_task(recipe.deposit(sim["a"], 10))
        await asyncio.sleep(1.5)
        assert await account.deposit("only reads", 0) == 20, "the first attempt has not run"
        assert not second.done()

        if crashes:
            sim.crash("b", reset=True)
            sim["c"].actors(recipe.Account)
        sim.heal()
        return await second


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("seed", [0, 1])
def test_a_repeated_deposit_is_applied_once(crashes, seed, capsys):
    assert simulate(deposit_with_a_lost_reply, load("class Account"), crashes, seed=seed) == 20
    assert capsys.readouterr().out.startswith("executed: maybe\n")


@pytest.mark.parametrize(
    "fault", [("request not in self.results", "True"), ("deposit(request, amount)", "deposit(uuid4().hex, amount)")]
)
def test_without_the_id_it_is_applied_twice(fault):
    assert simulate(deposit_with_a_lost_reply, load("class Account", replace=fault), True, seed=0) == 30
