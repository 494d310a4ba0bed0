"""A pool of children that block keeps its law, and planted bugs must each break a particular rule."""

from math import inf

import pytest

from clusterkit.services.registry import pool_waits
from clusterkit.services.registry.pool_queue import PoolQueue
from clusterkit.services.registry.pool_waits import Mailboxes
from tests.simulation.registry.pool_children_law import violations
from tests.support.marks import with_long


@pytest.mark.law
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", with_long(range(100), set(range(100)) - {2, 3}))
def test_a_pool_avoids_a_blocked_child_and_shares_the_busy_ones(seed):
    assert violations(seed) == []


def nothing(*_):
    pass


def any_if_all_are_silent(queue, targets):
    return [target for target in targets if queue._silent_since(target) == inf] or targets


def never_hear_a_child_again(mailboxes, target, silent_since=Mailboxes.silent_since):
    if silent_since(mailboxes, target) < inf:
        mailboxes._doubted.add(target.place)
    return silent_since(mailboxes, target)


BUGS = {  # each with the rule that it breaks, a seed that shows it, and the replacement
    "a child is avoided only once it is suspect": ("avoided", 8, Mailboxes, "doubt", nothing),
    "a suspect child is not avoided": ("avoided", 2, pool_waits, "_HEARD", inf),
    "any child will do if all are silent": ("avoided", 4, PoolQueue, "_answering", any_if_all_are_silent),
    "a child that was suspect stays silent": ("share", 3, Mailboxes, "silent_since", never_hear_a_child_again),
    "an idle child counts as silent": ("busy", 1, Mailboxes, "silent_since", lambda *_: 0.0),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_breaks_its_rule(bug, plants):
    rule, likely, *replacement = BUGS[bug]
    plants.setattr(*replacement)
    plants.find(f"rule {rule},", violations, [likely, *range(likely % 2, 20, 2)])


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    plants.setattr(PoolQueue, "take", nothing)
    plants.find("rule answered,", violations, [0])
