"""A change reaches all members within three hops, at two messages per member, even if relays hang."""

import pytest

from tests.simulation.gossip.change_spread import Spread, Told
from tests.support.marks import long


def assert_spreads(members: int) -> None:
    spread = Spread(members)
    spread.run(0.6)
    most = 1 if members <= 128 else 3
    for _ in range(3):
        told = spread.change(spread.chance.choice(spread.names))
        assert len(told.at) == members
        assert told.repaired == 0
        assert max(told.hops.values()) <= most
        assert told.messages <= 2 * members


def assert_spreads_past_dead_relays(members: int, seed: int, share: float = 0.05, within: float = 1.0) -> Told:
    spread = Spread(members, seed)
    spread.run(0.6)
    origin, *dead = spread.chance.sample(spread.names, 1 + max(1, int(share * members)))
    spread.hang(dead)
    told = spread.change(origin)
    assert len(told.at) == members - len(dead)
    assert max(told.at.values()) <= within
    return told


@pytest.mark.slow
@pytest.mark.parametrize("members", [2, 17, long(100), 140])
def test_one_change_takes_few_hops_and_messages(members: int) -> None:
    assert_spreads(members)


@pytest.mark.slow
@pytest.mark.parametrize(("members", "seed"), [(100, 1), long(140, 2)])
def test_relays_that_hang_cost_less_than_a_second(members: int, seed: int) -> None:
    assert_spreads_past_dead_relays(members, seed)


@pytest.mark.long
@pytest.mark.repeats("test_one_change_takes_few_hops_and_messages")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("members", [300, 1_000])
def test_one_change_takes_few_hops_and_messages_in_large_rings(members: int) -> None:
    assert_spreads(members)


@pytest.mark.long
@pytest.mark.repeats("test_relays_that_hang_cost_less_than_a_second")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("members", "seed", "share"), [(300, 3, 0.01), (300, 3, 0.05), (300, 4, 0.01), (300, 4, 0.05), (1_000, 5, 0.01)]
)
def test_relays_that_hang_cost_less_than_a_second_in_large_rings(members: int, seed: int, share: float) -> None:
    assert_spreads_past_dead_relays(members, seed, share)


@pytest.mark.long
@pytest.mark.weekly
@pytest.mark.timeout(1200)
def test_members_that_both_trees_miss_get_the_change_within_two_probes() -> None:
    probe_interval = 2.0  # four times the usual one, because this large ring has just formed: see `RingLoad`
    told = assert_spreads_past_dead_relays(1_000, seed=5, share=0.05, within=2 * probe_interval)
    assert told.repaired > 0
