"""Shards keep their promises through deploys, faults and disasters. `shards_law` has the rules."""

import pytest

from clusterkit.services.shards.routes import Routes
from tests.simulation.shards.lists_bugs import plant
from tests.simulation.shards.shards_law import violations
from tests.support.marks import long

QUICK = [12, 13]
SLOW = [0, 1, 2, 4, 5, 7, 11, 14]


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


RULES = {  # for some of the bugs of test_shard_faults.py, the rule that they break and a seed that shows it
    "a write ignores the version": ("one history", 11),
    "a conflict counts as written": ("one history", 11),
    "a scan repeats written rows": ("once", 11),
    "a change in place is missed": ("fresh", 13),
    "a cursor skips a row": ("fresh", 13),
    "a cursor repeats a row": ("once", 13),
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
