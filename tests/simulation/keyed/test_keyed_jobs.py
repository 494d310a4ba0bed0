"""`enqueue_after_save`: a job is enqueued if and only if the state that it belongs to is saved."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from clusterkit import ClusterError, ConfigError, GenServer, NoQuorum, NotSaved, UsageError, call, job
from clusterkit.jobs.storage.table import JobTable
from clusterkit.runtime import rng
from clusterkit.testing import SimCluster, isolated
from tests.support.carts import key_owned_by

simulation = pytest.mark.simulation(seed=1)


@job
async def ship(order: str) -> None:
    pass


class Order(GenServer):
    """It has no ``handle_info``."""

    crash_on = (OSError,)
    paid: bool = False
    note: Any = None

    @call
    async def pay(self, then: str = "", **options: Any) -> str:
        self.paid = True
        job_id = self.enqueue_after_save(ship, self.key, **options)
        assert self.list_alarms() == {}
        if then == "crash":
            raise OSError("before the save")
        if then == "spoil":
            self.note = object()
        if then == "delete":
            self.delete_state()
        if then == "save":
            await self.save_state()
        return job_id

    @call
    async def linger(self) -> None:
        await asyncio.sleep(3)

    @call
    async def is_paid(self) -> bool:
        return self.paid


@asynccontextmanager
async def shop(members, **options):
    async def app(node):
        node.actors(Order, **options)

    async with SimCluster(members, app=app) as sim:
        yield sim


async def shipped(node):
    return Counter([info.args[0] async for info in node.jobs.list(ship)])


@simulation
@pytest.mark.parametrize("then", ["", "save"])
async def test_a_caller_finds_the_job_even_behind_a_slow_handler_and_a_purged_job_stays_away(then):
    async with shop(3) as sim:
        order = sim["a"].actors(Order)["7"]
        paying, lingering = asyncio.ensure_future(order.pay(then)), asyncio.ensure_future(order.linger())
        handle = sim["a"].jobs.handle(await paying)
        assert await handle.cancel()
        assert await handle.purge()
        assert not lingering.done()
        await asyncio.sleep(10)
        assert await shipped(sim["b"]) == {}


class Trial(Order):
    days: int

    async def init(self) -> None:
        if not self.days:
            self.days = 30


@simulation
async def test_init_may_set_up_a_deleted_key_that_still_has_a_job(monkeypatch):
    async def refuse(*_, **__):
        raise NoQuorum("the queue is down")

    async with shop(1) as sim:
        with monkeypatch.context() as patched:
            patched.setattr(JobTable, "write", refuse)
            await sim["a"].actors(Trial)["7"].pay("delete")
            await asyncio.sleep(0.5)
        await asyncio.sleep(30)
        assert await shipped(sim["a"]) == {"7": 1}
        assert not await sim["a"].actors(Trial)["7"].is_paid()


@simulation
async def test_a_reply_does_not_wait_long_for_a_queue_that_hangs(monkeypatch):
    async with shop(1) as sim:
        with monkeypatch.context() as patched:
            write = JobTable.write

            async def slowly(*args, **kwargs):
                await asyncio.sleep(20)
                return await write(*args, **kwargs)

            patched.setattr(JobTable, "write", slowly)
            await sim["a"].actors(Order)["7"].pay()
        assert await shipped(sim["a"]) == {}
        await asyncio.sleep(30)
        assert await shipped(sim["a"]) == {"7": 1}


@simulation
@pytest.mark.parametrize("save", ["before", "after"])
async def test_only_a_saved_request_is_enqueued(save):
    async with shop(3, save=save) as sim:
        orders = sim["a"].actors(Order)
        job_id = await orders["saved"].pay(priority=3)
        await orders["deleted"].pay("delete")
        with pytest.raises(OSError, match="before the save"):
            await orders["crashed"].pay("crash")
        with pytest.raises(NotSaved):
            await orders["spoilt"].pay("spoil")
        await asyncio.sleep(2)
        assert await shipped(sim["b"]) == {"saved": 1, "deleted": 1}
        assert (await sim["b"].jobs.handle(job_id).info()).priority == 3
        assert [key async for key in orders.keys()] == ["saved"]  # noqa: SIM118 - it is no dict


@simulation
async def test_mistakes_are_raised_in_the_handler():
    async with shop(1) as sim:
        with pytest.raises(TypeError, match="colour"):
            await sim["a"].actors(Order)["x"].pay(colour="red")
        with pytest.raises(ConfigError, match="delay"):
            await sim["a"].actors(Order)["x"].pay(delay=-1)
    async with shop(1, save="never") as sim:
        with pytest.raises(UsageError, match="never"):
            await sim["a"].actors(Order)["x"].pay()


@simulation
@pytest.mark.parametrize("then", ["", "delete"])
async def test_a_request_outlives_an_outage_and_its_member(then, monkeypatch):
    add = JobTable.add

    async def unanswered(table, job_id, record):
        if record.args.endswith(b"written"):
            await add(table, job_id, record)
        raise NoQuorum("no answer")

    async with shop(4, alarm_attempts=1) as sim:
        orders = sim["a"].actors(Order)
        key = key_owned_by(orders, "b")
        with monkeypatch.context() as patched:
            patched.setattr(JobTable, "add", unanswered)
            await orders[key].pay(then)
            await orders["written"].pay(then)
            await asyncio.sleep(10)
            sim.crash("b", reset=True)
        await asyncio.sleep(60)
        assert await shipped(sim["a"]) == {key: 1, "written": 1}
        assert await orders[key].is_paid() == (not then)
        assert [key async for key, _ in sim["a"].store("clusterkit.alarms.Order").items()] == []


@pytest.mark.slow
@pytest.mark.half_long
@pytest.mark.simulation(seeds=4)
async def test_exactly_the_paid_orders_are_shipped_whenever_a_member_dies():
    async def pay(key):
        await asyncio.sleep(chance.uniform(0, 0.05))
        with suppress(ClusterError):
            await orders[key].pay(id=f"ship {key}")

    chance, keys = rng("orders"), [f"order {number}" for number in range(30)]
    async with shop(4) as sim:
        orders = sim["a"].actors(Order)
        await asyncio.gather(*(orders[key].is_paid() for key in keys))
        asyncio.get_running_loop().call_later(chance.uniform(0.01, 0.05), sim.crash, "b")
        await asyncio.gather(*(pay(key) for key in keys))
        await asyncio.sleep(70)
        assert await shipped(sim["a"]) == {key: 1 for key in keys if await orders[key].is_paid()}


@pytest.mark.parametrize("options", [{}, {"key": "test"}])
async def test_an_isolated_actor_enqueues_too(options):
    actor = Order()
    async with isolated(actor, **options) as order:
        await order.proxy.pay()
        async with asyncio.timeout(30):
            while not await shipped(actor.node):
                await asyncio.sleep(0.01)
