"""Shards keep their promises through deploys, faults and disasters. `shards_law` has the rules."""

import pytest

from clusterkit.shards.routes import Routes
from tests.simulation.shards.lists_bugs import plant
from tests.simulation.shards.shards_law import violations
from tests.support.marks import long

QUICK = [1, 4]
SLOW = [0, 2, 3, 5, 6, 7]


@pytest.mark.law
@pytest.mark.timeout(1200)  # a ring of 32 members takes minutes on a busy machine
@pytest.mark.parametrize(
    "seed",
    [
        *QUICK,
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in SLOW),
        *(long(seed) for seed in range(400) if seed not in QUICK + SLOW),
    ],
)
def test_calls_are_linearizable_and_fail_only_in_faults(seed):
    assert violations(seed) == []


RULES = {  # for some planted bugs, the rule that they break and a seed that shows it
    "a write ignores the version": ("fresh", 0),
}


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("bug", RULES)
def test_a_planted_bug_breaks_its_rule(bug, plants):
    rule, likely = RULES[bug]
    plant(plants, bug)
    plants.find(f"rule {rule}:", violations, [likely, *range(30)])


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    plants.setattr(Routes, "serves", lambda *_: False)
    plants.find("rule answered:", violations, [1])
