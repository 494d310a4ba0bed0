"""An operation runs no more code among many actors, calls or children than among few."""

import sys
from functools import partial

import pytest

from benchmarks.operation_costs import SCENES, readers
from clusterkit.services.locks.client import LockClient
from clusterkit.testing import SimCluster, simulate


async def lines_per_operation(scene, count):
    lines = 0

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    async with SimCluster(2) as sim:
        work, former = await scene(sim, count), sys.gettrace()
        sys.settrace(trace)
        try:
            await work()
        finally:
            sys.settrace(former)
    return lines / count


@pytest.mark.parametrize("name", [name for name, (scene, _) in SCENES.items() if scene is not readers])
def test_the_cost_does_not_grow(name):
    few, many = (simulate(partial(lines_per_operation, SCENES[name][0], count), seed=1) for count in (100, 500))
    assert many < 1.05 * few


@pytest.mark.simulation
async def test_readers_join_and_leave_together(monkeypatch):
    change, writes = LockClient._change, []
    monkeypatch.setattr(LockClient, "_change", lambda *args, **named: writes.append(1) or change(*args, **named))
    async with SimCluster(2) as sim:
        await (await readers(sim, 200))()
        assert len(writes) <= 40  # one at a time they need 400
        assert await sim["b"].locks.list() == []
