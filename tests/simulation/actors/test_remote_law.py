"""Generated programs keep the law of remote starts and pools, and planted faults break it."""

import asyncio

import pytest

from clusterkit import ActorPool, Node, NodeDown
from clusterkit.core.actors.hosting import remote_start
from clusterkit.core.actors.watching import ActorMonitors
from clusterkit.services.registry import pool
from clusterkit.services.registry.pool_queue import PoolQueue
from tests.simulation.actors.remote_law import violations
from tests.support.marks import with_long


@pytest.mark.law
@pytest.mark.parametrize("seed", with_long(range(500), range(2, 500)))
def test_no_remote_actor_is_left_behind_and_no_call_of_a_pool_runs_too_often(seed):
    assert violations(seed) == []


def nothing(*_):
    pass


def choose_any(queue, targets, _limit, avoided, pick, choose=PoolQueue.choose):
    return choose(queue, targets, 1_000, avoided, pick)


FAULTS = {
    "an orphan keeps running": (remote_start.Starter, "_orphaned", nothing, "left behind"),
    "an owner does not own the tether": (remote_start, "adopt", nothing, "left behind"),
    "an owner is not told": (ActorMonitors, "link_through", nothing, "was not told"),
    "the starter forgets no actor": (remote_start.Starter, "_forget", nothing, "still knows"),
    "a failed init says no": (remote_start, "after_start", lambda error: error, "init ran"),
    "a repeated call says no": (pool, "after_start", lambda error: error, "but it ran"),
    "per_actor is ignored": (PoolQueue, "choose", choose_any, "per_actor"),
    "a queue is never dropped": (pool.Pools, "leave", nothing, "still counts"),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_is_caught(fault, plants):
    holder, name, replacement, symptom = FAULTS[fault]
    plants.setattr(holder, name, replacement)
    plants.find(symptom, violations, range(40))


async def refuse(*_, **__):
    await asyncio.sleep(0.01)
    raise NodeDown("no node answers", reason="unreachable")


@pytest.mark.slow
@pytest.mark.parametrize(("holder", "name"), [(Node, "start_on"), (ActorPool, "call")])
def test_the_law_fails_if_nothing_gets_done(holder, name, plants):
    plants.setattr(holder, name, refuse)
    plants.find("in calm times", violations, [0])
