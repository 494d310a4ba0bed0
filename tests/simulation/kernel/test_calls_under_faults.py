"""The guarantees of calls hold under a crash and a network cut, and planted faults are detected.

The suite runs three seeds, and ``-m long -k many_seeds`` runs 5,000. To replay a failing seed with the full simulation
report:
``pytest tests/simulation/kernel/test_calls_under_faults.py -k nothing_lost --seed 4711``.
"""

from collections.abc import Callable
from typing import Any

import pytest

from clusterkit.core.kernel.calls import Call
from clusterkit.testing import simulate
from tests.simulation.kernel.calls_under_faults import CALLERS, CALLS, broken_promises, calls_under_faults
from tests.support import idle
from tests.support.plants import Plants
from tests.support.seeds import violations_by_seed

SEEDS = 20
"""Every fault below is found within them."""
EVERY_RUN = 3


@pytest.mark.law
@pytest.mark.simulation
async def test_nothing_lost_or_duplicated_and_every_call_error_is_explained() -> None:
    evidence = await calls_under_faults()
    assert len(evidence.history) == CALLERS * CALLS
    assert broken_promises(evidence) == []


def broken(seed: int) -> list[str]:
    """Return the rules that are broken under a seed."""
    return broken_promises(simulate(calls_under_faults, seed=seed))


@pytest.mark.slow
def test_call_guarantees_hold_for_a_few_seeds() -> None:
    assert violations_by_seed(range(EVERY_RUN), broken) == {}


@pytest.mark.long
@pytest.mark.repeats("test_call_guarantees_hold_for_a_few_seeds")
@pytest.mark.timeout(2400)
def test_call_guarantees_hold_for_many_seeds() -> None:
    assert violations_by_seed(range(5_000), broken) == {}


@pytest.mark.slow
def test_a_seed_replays_its_trace() -> None:
    traces = [simulate(calls_under_faults, seed=seed).trace for seed in (1, 2, 1, 2)]
    assert traces[:2] == traces[2:]
    assert traces[0] != traces[1]


# -- the tests can see ----------------------------------------------------------------


Plant = Callable[..., Any]


def never_ended(self: Call, why: str, *, never_sent: bool) -> None:
    """Fault: a waiting call is not ended when its peer is gone."""


def always_no(self: Call, why: str, *, never_sent: bool) -> None:
    """Fault: a request that was written is reported as never sent."""
    self.withdraw()
    self.fail(self.node_down(why, "no"))


def keeps_its_deadline(self: Call, outcome: tuple[bool, bool, Any]) -> None:
    """Fault: a call that has ended keeps its deadline."""
    if not self.is_done:
        self.outcome = outcome
        self.wake()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "fault", "sentence"),
    [
        ("lose", never_ended, "s after c was killed"),
        ("lose", always_no, 'executed="no", and it ran'),
        ("finish", keeps_its_deadline, "deadlines when all was over"),
    ],
    ids=lambda value: value.__name__ if callable(value) else None,
)
def test_a_planted_fault_is_found(plants: Plants, method: str, fault: Plant, sentence: str) -> None:
    plants.setattr(Call, method, fault)
    plants.find(sentence, broken, range(SEEDS))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants: Plants) -> None:
    idle.no_call_is_handled(plants)
    plants.find("no fault explains it", broken, [0])
