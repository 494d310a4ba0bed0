"""Workers while a Portal is cut off, a host stops, a database is down or a job is repeated."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path
from random import Random

import pytest

from clusterkit.portal import Portal, PortalClient
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler import Agent, Task, Transfer
from clusterkit.runtime import Tasks
from clusterkit.services.store.local import LocalStore
from clusterkit.testing import SimCluster, simulate
from tests.simulation.portal.scheduler_hosts import SimulatedProcesses, World

pytestmark = pytest.mark.quick

TASKS = {
    "work": Task(("work",), stop_timeout=60.0),
    "service": Task(("service",), give_up=False),
    "job": Task(("job",), restart="on-failure"),
    "once": Task(("once",), restart="never"),
}


@asynccontextmanager
async def one_host(**counts: int) -> AsyncIterator[tuple[World, Transfer]]:
    """Run this many workers of each task on host one."""
    async with (
        LocalStore() as store,
        Transfer(StoreKeys(store)) as transfer,
        aclosing(World(StoreKeys(store), Random(1), TASKS)) as hosts,
    ):
        await hosts.start("one")
        await asyncio.sleep(1.0)
        for task, count in counts.items():
            await transfer.create(task, count)
        await asyncio.sleep(1.0)
        yield hosts, transfer


def states(transfer: Transfer) -> dict[str, str]:
    return {row["id"]: row["state"] for row in transfer.workers()}


async def serve(sim: SimCluster, name: str) -> None:
    async with Portal(sim[name].store("portal"), "0.0.0.0:7777", network=sim.world.network(name)):
        await asyncio.Event().wait()


@pytest.mark.parametrize("orders", [("abc", "bca"), ("bca", "abc"), ("abc", "abc")], ids=["own", "spare", "both"])
def test_cutting_off_one_portal_of_three_kills_no_worker(orders: tuple[str, str]) -> None:
    async def main() -> None:
        async with SimCluster(3) as sim, aclosing(Tasks("portals")) as portals, AsyncExitStack() as stack:

            async def connect(order: str) -> PortalClient:
                addresses = [f"{sim.world.network(name).host}:7777" for name in order]
                return await stack.enter_async_context(PortalClient(*addresses, network=sim.world.network("client")))

            for name in sim.names:
                portals.spawn(sim.run(name, serve(sim, name)), name)
            await asyncio.sleep(1.0)
            hosts = World(await connect("c"), Random(1))
            transfer = await stack.enter_async_context(Transfer(hosts.keys))
            for name, machine in hosts.machines.items():
                stack.callback(machine.close)
                own, spare = [await connect(order) for order in orders]
                processes = SimulatedProcesses(machine)
                agent = Agent(name, hosts.tasks, own, "nowhere", spare=spare, processes=processes)
                await stack.enter_async_context(agent)
            await asyncio.sleep(3.0)
            for count in (1, 2, 3):
                await transfer.create("work", count)
                await asyncio.sleep(0.7)  # the agents renew at different moments
            before = hosts.where()
            assert set(before.values()) == hosts.machines.keys()
            sim.partition("a", ["b", "c"])
            await asyncio.sleep(25.0)
            assert (hosts.where(), len(hosts.starts)) == (before, 3)
            await transfer.create("work", 6)
            await asyncio.sleep(3.0)
            assert len(hosts.where()) == 6

    simulate(main, seed=1)


@pytest.mark.parametrize("phase", [0.0, 0.5, 1.0, 1.5, 1.9])
def test_restarts_of_the_only_portal_kill_no_worker(tmp_path: Path, phase: float) -> None:
    async def main() -> None:
        async with SimCluster(0) as sim, AsyncExitStack() as stack, AsyncExitStack() as process:
            network = sim.world.network("portal")

            async def start_portal() -> Transfer:
                store = await process.enter_async_context(LocalStore(tmp_path / "keys.sqlite"))
                await process.enter_async_context(Portal(store, "0.0.0.0:7777", network=network))
                return await process.enter_async_context(Transfer(StoreKeys(store)))

            transfer = await start_portal()
            client = PortalClient(f"{network.host}:7777", network=sim.world.network("client"))
            hosts = World(await stack.enter_async_context(client), Random(1))
            stack.push_async_callback(hosts.aclose)
            for name in hosts.machines:
                await hosts.start(name)
            await asyncio.sleep(1.0)
            await transfer.create("work", 3)
            await asyncio.sleep(5.0 + phase)
            before = hosts.where()

            for _ in range(4):
                await process.aclose()
                await asyncio.sleep(5.0)
                await start_portal()
                await asyncio.sleep(2.0)
            await asyncio.sleep(30.0)
            assert (hosts.where(), len(hosts.starts)) == (before, 3)

    simulate(main, seed=1)


def test_a_new_transfer_waits_for_the_lease_of_a_host_whose_key_is_lost() -> None:
    async def main() -> None:
        async with LocalStore() as store, aclosing(World(StoreKeys(store), Random(1))) as hosts:
            async with Transfer(hosts.keys) as transfer:
                await hosts.start("one")
                await asyncio.sleep(1.0)
                await transfer.create("work", 1)
                await hosts.start("two")
                await asyncio.sleep(1.0)
            hosts.ways["one"].cut()
            await store.delete("hosts/one")  # as in a backup that is restored
            async with Transfer(hosts.keys):
                await asyncio.sleep(15.0)
                assert (hosts.where(), hosts.mistakes) == ({"work-1": "two"}, [])

    simulate(main)


@pytest.mark.parametrize(("task", "code", "result"), [("job", 0, "done"), ("once", 1, "failed"), ("job", 1, "failed")])
def test_a_repeated_job_never_shows_its_former_result(task: str, code: int, result: str) -> None:
    async def main() -> None:
        name = f"{task}-1"
        async with one_host(**{task: 1}) as (hosts, transfer), asyncio.timeout(200.0):
            hosts.ways["one"].delays["hosts/one"] = 0.5  # its reports lag behind the records
            hosts.has_outage = True
            hosts.machines["one"].end(name, code)
            while states(transfer) != {name: result}:
                await transfer.wait_for_change(transfer.changes, 1.0)
            hosts.has_outage = False
            await transfer.stop([name])
            await transfer.create(task, 1)
            for _ in range(400):
                await asyncio.sleep(0.01)
                assert states(transfer)[name] in ("starting", "running")
            assert hosts.where() == {name: "one"}

    simulate(main)


def test_each_worker_of_a_stopping_host_moves_when_it_exits() -> None:
    async def main() -> None:
        async with one_host(work=2, job=1) as (hosts, transfer):
            await hosts.start("two")
            one = hosts.machines["one"]
            hosts.ignores_sigterm = True
            stopping = asyncio.ensure_future(hosts.agents.pop("one").__aexit__())
            await asyncio.sleep(1.0)
            hosts.ways["one"].delays["workers/job-1"] = 60.0  # its result cannot be recorded, so it must not move
            one.end("job-1", 0)
            one.end("work-1", 0)
            await asyncio.sleep(3.0)
            assert hosts.where() == {"work-1": "two", "work-2": "one"}
            hosts.ways["one"].delays.clear()
            hosts.ignores_sigterm = False
            one.end("work-2", 0)
            await stopping
            await asyncio.sleep(5.0)
            assert hosts.where() == {"work-1": "two", "work-2": "two"}
            assert (states(transfer)["job-1"], hosts.starts.count("job-1"), hosts.mistakes) == ("done", 1, [])

    simulate(main)


def test_a_worker_that_is_created_while_the_only_host_stops_runs_after_its_restart() -> None:
    async def main() -> None:
        async with one_host(work=1) as (hosts, transfer):
            hosts.ignores_sigterm = True
            stopping = asyncio.ensure_future(hosts.agents.pop("one").__aexit__())
            await asyncio.sleep(1.0)
            assert (await transfer.create("job", 1)).created == ("job-1",)
            hosts.ignores_sigterm = False
            hosts.machines["one"].end("work-1", 0)
            await stopping
            await hosts.start("one")
            await asyncio.sleep(5.0)
            assert (hosts.where(), hosts.mistakes) == ({"work-1": "one", "job-1": "one"}, [])

    simulate(main)


def test_only_a_task_that_never_gives_up_outlasts_an_outage() -> None:
    async def main() -> None:
        async with one_host(work=1, service=1) as (hosts, transfer):
            hosts.has_outage = True
            hosts.machines["one"].kill_all()
            await asyncio.sleep(130.0)
            assert states(transfer) == {"service-1": "waiting", "work-1": "failed"}
            hosts.has_outage = False
            await asyncio.sleep(31.0)
            assert states(transfer) == {"service-1": "running", "work-1": "failed"}

    simulate(main)
