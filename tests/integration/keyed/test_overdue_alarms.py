"""A backlog of overdue alarms in SQLite. With ``-m long -s`` it has 100,000 keys, and prints how long calls have waited."""

import asyncio
import time
from random import Random

import pytest

from clusterkit import Config, GenServer, Node, alarm, call
from clusterkit.runtime import wall_time
from clusterkit.services.keyed.model.snapshot import ActorSnapshot, Alarm, pack_snapshot

LIMIT = 50  # the default of max_overdue


@pytest.mark.slow
@pytest.mark.parametrize("keys", [2_000, pytest.param(100_000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])])
async def test_calls_do_not_wait_behind_overdue_alarms(keys, tmp_path):
    fired, waits = [], []

    class Device(GenServer):
        reports: int

        @call
        async def report(self) -> None:
            self.reports += 1

        @alarm
        async def offline(self) -> None:
            fired.append(ages[int(self.key)])

    ages, yesterday = Random(1).sample(range(keys), keys), wall_time() - 86_400
    config = Config(call_timeout=120, lock_lease=120, watchdog=None)
    async with Node("gateway", database=f"sqlite:///{tmp_path}/gateway.db", config=config) as node:
        for start in range(0, keys, 1_000):
            alarms = {str(key): {"offline": Alarm(yesterday - ages[key])} for key in range(start, start + 1_000)}
            states = {key: pack_snapshot(ActorSnapshot(1, b"\x80", {}, alarms[key])) for key in alarms}
            await node.store("clusterkit.alarms.Device").put_many(dict.fromkeys(alarms))
            await node.store("clusterkit.actors.Device").put_many(states)
        devices, began = node.actors(Device), time.process_time()
        while len(fired) < keys:
            before = len(fired), time.process_time()
            await devices[f"new {len(waits)}"].report()
            waits.append((len(fired) - before[0], time.process_time() - before[1]))
            await asyncio.sleep(0.05)
        seconds = sorted(seconds for _, seconds in waits)
        print(f"processor time: {time.process_time() - began:.0f} s for all alarms; for {len(waits)} calls", end=" ")
        print(f"{seconds[len(waits) // 2]:.3f} s in the median, and {seconds[-1]:.3f} s at most")
        await node.aclose(drain=False)
    assert sorted(fired) == list(range(keys))
    assert max(keys - 1 - age - place for place, age in enumerate(fired)) < 2 * LIMIT  # older ones that it overtook
    assert max(alarms for alarms, _ in waits) <= 8 * LIMIT
