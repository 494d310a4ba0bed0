"""A reply to a member that was killed is a warning of `clusterkit status`, and no failure."""

import asyncio

import pytest

from clusterkit import GenServer, call
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.rows import DeadLetters
from clusterkit.testing import Crashed, SimCluster

pytestmark = pytest.mark.simulation


class Till(GenServer):
    @call
    async def pay(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


@pytest.mark.parametrize("seconds", [1, 10], ids=["before the restart", "after it"])
async def test_a_lost_reply_warns_and_a_lost_cast_fails(seconds):
    async with SimCluster(2) as sim:
        row = DeadLetters(sim["a"])
        await sim["a"].start(Till(), name="till")
        till = sim["b"].ref(Till, "till", on="a").with_(timeout=60)
        sim.loop.call_later(0.5, sim.crash, "b")
        with pytest.raises(Crashed):
            await sim.run("b", till.call(Till.pay, seconds))
        await asyncio.sleep(1)
        await sim.start("b")
        await asyncio.sleep(15)
        await sim["b"].ref(GenServer, "missing", on="a").cast("hello")
        await asyncio.sleep(15)
        harmless = {problem.what.split()[2]: problem.harmless for problem in row.problems(0, Thresholds())}
        assert harmless == {"reply": True, "missing.hello": False}
