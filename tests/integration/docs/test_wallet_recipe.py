"""The guide's transfer from a handler neither creates nor loses money while its owners and workers are killed."""

import asyncio
from functools import partial

import pytest

from clusterkit import call
from clusterkit.testing import Conditions, SimCluster
from clusterkit.testing.processes import Processes
from tests.integration.docs.wallets import Wallet, node_on, serve
from tests.support.marks import long

SOURCES = 40


async def wrong_wallets(node, cls, prefix, kill):
    """Ask wallets with 100 to send 80 twice. The first requests are staggered, so the kill meets every stage."""
    wallets, answers, is_killed = node.actors(cls, hold=False).with_(timeout=120), {}, asyncio.Event()
    sources = [f"{prefix}{number}" for number in range(SOURCES)]

    async def send(source, target, start):
        await start
        answers[target] = await wallets.idempotent(target)[source].send(target, 80)
        if len(answers) == SOURCES // 3:
            kill()
            await asyncio.sleep(0.01)  # so that the second requests are not lost too, and overtake the repeats
            is_killed.set()

    async def is_right(source):
        first, second = answers[source + "x"], answers[source + "y"]
        due = {source: 20, source + "x": 80 * first, source + "y": 80 * second}
        return first != second and {key: await wallets.idempotent()[key].deposit(0) for key in due} == due

    await asyncio.gather(*(wallets.idempotent()[source].deposit(100) for source in sources))
    async with asyncio.TaskGroup() as group:
        for number, source in enumerate(sources):
            group.create_task(send(source, source + "x", asyncio.sleep(number * 0.002)))
            group.create_task(send(source, source + "y", is_killed.wait()))
    async with asyncio.timeout(120):
        while cls is Wallet and await credits_to(node, prefix) < sum(answers.values()):
            await asyncio.sleep(1)
    return [source for source in sources if not await is_right(source)]


async def credits_to(node, prefix):
    return sum([info.args[0].startswith(prefix) async for info in node.jobs.list(state="done")])


class CallingWallet(Wallet):
    """The guide warns of this."""

    @call
    async def send(self, target: str, amount: int) -> bool:
        if amount > self.balance:
            return False
        await self.node.actors(CallingWallet).idempotent(self.key)[target].deposit(amount)
        self.balance -= amount
        return True


@pytest.mark.simulation(seed=1)
@pytest.mark.parametrize(("cls", "is_exact"), [(Wallet, True), long(CallingWallet, False)])
async def test_only_the_recipe_is_exact_in_a_ring(cls, is_exact, monkeypatch):
    async def app(node):
        if node.id.name != "a":
            serve(node, cls)

    monkeypatch.setattr(
        "clusterkit.services.store.routing.places.PARTITIONS", 5
    )  # moving all 256 would take most of the time
    wrong = []
    async with SimCluster(4, app=app, conditions=Conditions(0.001, 0.001)) as sim:
        for name in "bcd":
            wrong += await wrong_wallets(sim["a"], cls, name, partial(sim.crash, name, reset=name != "c"))
            await sim.start(name)
            await asyncio.sleep(10)  # the replicas in memory recover
    assert (wrong == []) is is_exact, wrong


@pytest.mark.slow
async def test_the_recipe_is_exact_when_processes_are_killed(tmp_path):
    database = f"sqlite:///{tmp_path}/bank.db"
    async with node_on(database, "a") as node, Processes() as processes:
        await node.ring.join("bank", [], alone=True)
        for name in "bcde":
            settings = {"database": database, "name": name, "seed": node.id.address}
            await (await processes.start(name, "tests.integration.docs.wallets:member", settings)).reported("ready")
        for name in "bcd":
            assert await wrong_wallets(node, Wallet, name, processes[name].kill) == []
