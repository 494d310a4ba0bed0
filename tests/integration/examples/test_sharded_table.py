"""The rows of examples/sharded_table survive every normal change of its members, and no request fails meanwhile."""

import asyncio
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from clusterkit import Config, HashRing, Timers, connect
from clusterkit.testing import SimCluster, simulate
from clusterkit.testing.sim_cluster import COOKIE
from examples.sharded_table.table import Shard, Table, shard_on
from tests.support import forked

ROOT = Path(__file__).parents[3]
WRITERS = 8


def test_the_demo_moves_its_rows_at_each_change(tmp_path):
    environment = {"PYTHONPATH": str(ROOT), "CLUSTERKIT_LOCAL_DIR": str(tmp_path)}
    command = [sys.executable, "-m", "examples.sharded_table.run"]
    done = forked.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr
    shown = (ROOT / "examples/sharded_table/README.md").read_text(encoding="utf-8").split("```text\n")[1]
    assert done.stdout == shown.split("```")[0]


class Load:
    """Writers that each own some keys, count their values up, and check every read against their last write."""

    def __init__(self, client, rows):
        self.client, self.table = client, Table(client)
        self.written = {f"row:{number}": 0 for number in range(rows)}
        self.shares = [list(self.written)[at::WRITERS] for at in range(WRITERS)]
        self.requests = 0
        self.is_over = False

    async def for_all_keys(self, act):
        async def work(keys):
            for key in keys:
                await act(key)

        keys = list(self.written)
        await asyncio.gather(*(work(keys[at::64]) for at in range(64)))

    async def fill(self):
        await self.for_all_keys(lambda key: self.table.put(key, 0))

    async def read(self, key):
        row = await self.table.get(key)
        assert row.values() == [self.written[key]], key
        return row

    async def run(self, keys):
        chance = random.Random(keys[0])
        while not self.is_over:
            key = chance.choice(keys[:20] if chance.random() < 0.3 else keys)
            await self.table.put(key, self.written[key] + 1, replaces=await self.read(key))
            self.written[key] += 1
            self.requests += 2
            await asyncio.sleep(0.002)

    async def counts(self, nodes):
        return [await shard_on(self.client, node).with_(timeout=60).call(Shard.count) for node in nodes]

    async def until_balanced(self, names):
        """Wait until each of these nodes has exactly the rows that it owns."""
        nodes = ()
        while {node.name for node in nodes} != set(names):
            await asyncio.sleep(0.05)
            nodes = await self.client.ring.range("any key", 10, alive=True)
        ring = HashRing(nodes)
        owners = [ring.find(key).name for key in self.written]
        while await self.counts(nodes) != [owners.count(node.name) for node in nodes]:
            await asyncio.sleep(0.1)

    async def through_a_deploy(self, start, stop):
        """Grow from the running node a to three and then five nodes, restart each, and shrink to two."""
        for name in "bc":
            await start(name)
        await self.fill()
        await self.until_balanced("abc")
        async with asyncio.TaskGroup() as group:
            for keys in self.shares:
                group.create_task(self.run(keys))
            for name in "de":
                await start(name)
            await self.until_balanced("abcde")
            for name in "abcde":
                await stop(name)
                await start(name)
                await self.until_balanced("abcde")
            await asyncio.gather(stop("a"), stop("b"), stop("c"))
            await self.until_balanced("de")
            self.is_over = True
        assert self.requests > 100
        await self.for_all_keys(self.read)


@pytest.mark.parametrize("seed", range(2))
def test_a_simulated_deploy_loses_no_write(seed):
    async def app(node):
        await node.start(Shard(), name="shard")

    async def main():
        async with (
            SimCluster(["a"], app=app, ring="table") as sim,
            connect(sim.address("a"), cookie=COOKIE, network=sim.world.network("client")) as client,
            asyncio.timeout(600),
        ):
            await Load(client, 400).through_a_deploy(sim.start, sim.stop)

    simulate(main, seed=seed)


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_100_000_rows_on_real_processes_survive_a_deploy_under_load(tmp_path):
    processes, addresses = {}, {}
    # The tests that run next to this one take most of the machine.
    settings = {"CLUSTERKIT_COOKIE": COOKIE, "CLUSTERKIT_DRAIN_TIMEOUT": "120", "CLUSTERKIT_CALL_TIMEOUT": "60"}

    async def start(name):
        command = (sys.executable, "-m", "examples.sharded_table.server", f"{name}@127.0.0.1:0", *addresses.values())
        with (tmp_path / f"{name}.log").open("a") as log:
            options = {"cwd": ROOT, "env": os.environ | settings, "stdout": subprocess.PIPE, "stderr": log}
            processes[name] = await forked.start(*command, **options)
        addresses[name] = (await processes[name].stdout.readline()).decode().strip().partition("@")[2]
        assert addresses[name]

    async def stop(name):
        processes[name].send_signal(signal.SIGTERM)
        assert await processes[name].wait() == 0
        del processes[name], addresses[name]

    config = Config(call_timeout=60, timers=Timers.wan())
    try:
        await start("a")
        async with connect(addresses["a"], cookie=COOKIE, config=config) as client:
            await Load(client, 100_000).through_a_deploy(start, stop)
    finally:
        for process in processes.values():
            process.kill()
            await process.wait()
    logs = "".join(path.read_text() for path in tmp_path.glob("*.log"))
    assert "did not" not in logs
    assert "crashed" not in logs
