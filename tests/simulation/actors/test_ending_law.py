"""Generated programs keep the law of stopping however they end, and planted faults break it."""

import asyncio
from functools import partial

import pytest

from clusterkit import Node
from clusterkit.core.actors.close_plan import OpenCasts
from clusterkit.core.actors.hosting.closing import ClosingActors
from clusterkit.core.actors.running import stopping
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.services.keyed.sender import CastOutbox
from clusterkit.testing import simulate
from tests.simulation.actors.ending_programs import check
from tests.support import idle
from tests.support.marks import with_long


def run(seed, caplog):
    return simulate(partial(check, seed, caplog), seed=seed)


@pytest.mark.law
@pytest.mark.parametrize("seed", with_long(range(500), set(range(15, 500)) - {54}))
def test_a_node_closes_normally_however_its_block_ends(seed, caplog):
    assert run(seed, caplog) == []


async def nothing(*_):
    await asyncio.sleep(0)


async def drain_only_after_a_return(node, kind, *_):
    await node.aclose(drain=kind is None)


def share_the_time(actors, deadline, drain=ClosingActors.drain_program):
    actors._timeout -= actors.backlog.worked
    return drain(actors, deadline - actors.backlog.worked)


def leave_in_a_hurry(ring, timeout, leave=GossipRing.leave):
    return leave(ring, 0)


def no_casts(_):
    return OpenCasts(0, 0, 0.0)


FAULTS = {
    "an exception drops the queues": (Node, "__aexit__", drain_only_after_a_return, "accepted messages are lost"),
    "the node closes before the backlog": (ClosingActors, "finish_queued", nothing, "accepted messages are lost"),
    "casts to keys are not awaited": (CastOutbox, "describe", no_casts, "the log reports a loss"),
    "a backlog takes the time of terminate": (ClosingActors, "drain_program", share_the_time, "did not get its time"),
    "a backlog gets its time twice": (ClosingActors, "_cut_backlog", nothing, "the stop took"),
    "the command does not wait": (GossipRing, "leave", leave_in_a_hurry, "rows were not handed over"),
    "dropped messages are not logged": (stopping, "log_unfinished", lambda *_: None, "the log counts"),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_is_caught(fault, plants, caplog):
    *replacement, rule = FAULTS[fault]
    plants.setattr(*replacement)
    plants.find(rule, lambda seed: run(seed, caplog), range(80))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(caplog, plants):
    idle.no_cast_is_handled(plants)
    plants.find("accepted messages are lost", lambda seed: run(seed, caplog), range(5))
