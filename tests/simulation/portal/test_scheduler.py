"""Agents and Transfers while hosts die, return and are cut off: every worker runs, and never on two hosts."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from random import Random

import pytest

from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler.agent import Agent
from clusterkit.portal.scheduler.transfer import Transfer
from clusterkit.runtime import now
from clusterkit.services.store.local import LocalStore
from clusterkit.testing import simulate
from tests.simulation.portal.scheduler_hosts import TASKS, SimulatedProcesses, Way, World

pytestmark = pytest.mark.quick

SETTLED = 20.0  # seconds after the last fault


@asynccontextmanager
async def world(rng: Random, *, give_up: bool = True) -> AsyncIterator[World]:
    async with LocalStore() as store:
        made = World(StoreKeys(store), rng, {name: replace(task, give_up=give_up) for name, task in TASKS.items()})
        try:
            for name in made.machines:
                await made.start(name)
            yield made
        finally:
            await made.aclose()


async def outage(hosts: World) -> None:
    """Let all workers fail for longer than their ten tries take."""
    hosts.has_outage = True
    for machine in hosts.machines.values():
        machine.kill_all()
    await asyncio.sleep(100.0)
    hosts.has_outage = False


async def play(seed: int) -> None:  # noqa: C901 - one case for each fault
    """Run two Transfers and three hosts, with faults for a minute and then none."""
    rng = Random(seed)
    give_up = seed % 3 != 0
    async with world(rng, give_up=give_up) as hosts, AsyncExitStack() as stack:
        ways = [Way(hosts.keys, rng) for _ in range(2)]
        transfers = [await stack.enter_async_context(Transfer(way)) for way in ways]
        await asyncio.sleep(6.0)
        wanted = set((await transfers[0].create("work", 6)).workers)

        async def ask(number: int) -> None:
            """Ask for a set, at both Transfers, as a client does that gets no answer."""
            for transfer in transfers:
                with suppress(OSError, LookupError):
                    wanted.update((await transfer.create("work", 2, key=f"set {number}")).workers)

        async def fault() -> None:
            name = rng.choice(list(hosts.machines))
            match rng.choice(["agent", "worker", "cut", "disk", "transfer", "ask", "ask", "restart"]):
                case "restart":
                    with suppress(OSError):
                        await rng.choice(transfers).restart(rng.choice(sorted(wanted)))
                case "agent" if name in hosts.agents:
                    await (hosts.kill(name) if rng.random() < 0.7 else hosts.agents.pop(name).__aexit__())
                    await asyncio.sleep(rng.choice([0.1, 3.0, 9.0, 13.0]))
                    await hosts.start(name)
                case "worker" if hosts.machines[name].running:
                    hosts.machines[name].end(rng.choice(list(hosts.machines[name].running)), -9)
                case "cut" if name in hosts.agents:
                    hosts.ways[name].cut()
                    await asyncio.sleep(rng.choice([0.5, 7.0, 9.0, 15.0]))
                    hosts.ways[name].heal()
                case "disk":
                    await hosts.machines[name].fill(rng.choice([0.3, 3.0, 8.0]))
                case "transfer":
                    way = rng.choice(ways)
                    way.cut()
                    await asyncio.sleep(rng.uniform(0.1, 5.0))
                    way.heal()
                case "ask":
                    await ask(rng.randrange(3))

        while now() < 60.0:
            await asyncio.gather(*(fault() for _ in range(rng.randint(1, 3))))
            await asyncio.sleep(rng.uniform(0.0, 4.0))
        if not give_up:
            await outage(hosts)
        await asyncio.sleep(2 * SETTLED)  # a watch that began during a cut can hang for 30 s
        for number in range(3):
            await ask(number)
        await asyncio.sleep(SETTLED)
        assert hosts.mistakes == []
        assert hosts.where().keys() == wanted
        assert len(wanted) == 6 + 3 * 2
        assert {row["id"]: row["host"] for row in transfers[0].workers()} == hosts.where()
        assert {row["state"] for row in transfers[1].workers()} == {"running"}


async def hang() -> None:
    """Two agents lose the Portal that they use; one of them knows another."""
    rng = Random(1)
    async with LocalStore() as store:
        hosts = World(StoreKeys(store), rng)
        machines = hosts.machines["one"], hosts.machines["two"]
        ways, spare = [Way(hosts.keys, rng) for _ in machines], Way(hosts.keys, rng)
        try:
            for machine, way, other in zip(machines, ways, (spare, None), strict=True):
                processes = SimulatedProcesses(machine)
                agent = Agent(machine.name, TASKS, way, "nowhere", spare=other, processes=processes)
                hosts.agents[machine.name] = await agent.__aenter__()
            async with Transfer(hosts.keys) as transfer:
                await asyncio.sleep(1.0)
                await transfer.create("work", 4)
                await asyncio.sleep(5.0)
                assert [len(machine.running) for machine in machines] == [2, 2]
                kept = set(machines[0].running)
                machines[0].ended.clear()
                for way in ways:
                    way.hangs = True
                    way.cut()
                await asyncio.sleep(10.0)
                assert (kept, set()) == (set(machines[0].running), set(machines[1].running))
                assert [host["name"] for host in transfer.hosts()] == ["one"]
        finally:
            for way in ways:
                way.heal()
            await hosts.aclose()


async def fill() -> None:
    """One host's disk is full. Workers that it cannot start run on the other host, and running ones stay."""
    async with LocalStore() as store, Transfer(StoreKeys(store)) as transfer:
        hosts = World(StoreKeys(store), Random(1))
        one, two = hosts.machines["one"], hosts.machines["two"]
        try:
            await hosts.start("one")
            await hosts.start("two")
            await asyncio.sleep(1.0)
            await transfer.create("work", 4)
            await asyncio.sleep(1.0)
            ended, kept = one.running
            one.is_full = True
            one.end(ended, 1)
            await asyncio.sleep(5.0)
            assert (set(one.running), len(two.running)) == ({kept}, 3)
            await transfer.create("work", 6)
            await asyncio.sleep(1.0)
            assert (set(one.running), len(two.running)) == ({kept}, 5)
            one.is_full = False
            await asyncio.sleep(5.0)
            await transfer.create("work", 8)
            await asyncio.sleep(1.0)
            assert (len(one.running), len(two.running)) == (3, 5)
            assert hosts.mistakes == []
        finally:
            await hosts.aclose()


async def lose() -> None:
    """One host is cut off for longer than its lease."""
    async with LocalStore() as store, Transfer(StoreKeys(store)) as transfer:
        hosts = World(StoreKeys(store), Random(1))
        try:
            await hosts.start("one")
            await asyncio.sleep(1.0)
            await transfer.create("work", 1)
            await asyncio.sleep(1.0)
            hosts.ways["one"].cut()
            await asyncio.sleep(10.0)
            assert hosts.where() == {}
            hosts.ways["one"].heal()
        finally:
            await hosts.aclose()


async def run_jobs(seed: int) -> None:
    """Jobs with restart="never" are created and end while agents die, stop, are cut off and have full disks."""
    rng = Random(seed)
    async with world(rng) as hosts, Transfer(hosts.keys) as transfer:
        await asyncio.sleep(6.0)
        for number in range(20):
            await hosts.keys.set(f"workers/job-{number}", '{"task": "job"}')
            await asyncio.sleep(rng.choice([0.0, 0.1, 1.0]))
            name = rng.choice(list(hosts.machines))
            for job in list(hosts.machines[name].running)[:1]:
                hosts.machines[name].end(job, rng.choice([0, 1]))
            pause = rng.choice([0.1, 3.0, 9.0, 15.0])
            match fault := rng.choice(["kill", "stop", "cut", "disk"]):
                case "kill" | "stop":
                    await (hosts.kill(name) if fault == "kill" else hosts.agents.pop(name).__aexit__())
                    await asyncio.sleep(pause)
                    await hosts.start(name)
                case "cut":
                    hosts.ways[name].cut()
                    await asyncio.sleep(pause)
                    hosts.ways[name].heal()
                case "disk":
                    await hosts.machines[name].fill(pause)
        await asyncio.sleep(3 * SETTLED)
        assert len(hosts.starts) == len(set(hosts.starts))
        states = {row["id"]: row["state"] for row in transfer.workers()}
        assert {name for name, state in states.items() if state not in ("done", "failed")} == hosts.where().keys()
        assert {name for name, state in states.items() if state == "done"} <= set(hosts.starts)


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_job_runs_at_most_once_whatever_fails(seed: int) -> None:
    simulate(run_jobs, seed, seed=seed)


def test_a_worker_killed_by_lease_expiry_is_logged_with_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "clusterkit.scheduler")
    simulate(lose)
    assert "killed: the lease of 10 s expired (`--lease`)" in caplog.text


def test_a_host_with_a_full_disk_gives_up_what_it_cannot_start() -> None:
    simulate(fill)


def test_a_portal_that_hangs_costs_no_lease_if_there_is_another() -> None:
    simulate(hang)


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_every_worker_runs_once_whatever_fails(seed: int) -> None:
    simulate(play, seed, seed=seed)


@pytest.mark.long
@pytest.mark.repeats("test_every_worker_runs_once_whatever_fails")
@pytest.mark.parametrize("first", range(0, 2_000, 100))
def test_every_worker_runs_once_whatever_fails_in_many_ways(first: int) -> None:
    for seed in range(first, first + 100):
        simulate(play, seed, seed=seed)
