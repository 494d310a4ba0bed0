"""A ring with every feature in use goes through a cold start, a join, a crash and a rolling restart."""

import pytest

from benchmarks import large_ring
from clusterkit.testing import simulate

PARTITIONS, COPIES = 256, 3


@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("size", [pytest.param(6, marks=pytest.mark.slow), pytest.param(256, marks=pytest.mark.long)])
def test_the_ring_settles_without_a_false_verdict_and_balances_its_partitions(size: int) -> None:
    result = simulate(large_ring.measure, size)  # raises if the store lacks a key or a replica at the end
    assert result.false_verdicts == 0
    assert max(phase.seconds for phase in result.phases.values()) < 30  # of virtual time
    assert (sum(result.replicas), sum(result.leaders)) == (COPIES * PARTITIONS, PARTITIONS)
    assert max(result.replicas) <= 1.5 * COPIES * PARTITIONS / size + 8
    assert f"{size} members" in large_ring.table({size: result})
