"""Many calling nodes under load keep the law of pools, and planted bugs must each break a particular rule."""

from math import inf

import pytest

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.services.registry import pool
from clusterkit.services.registry.pool_queue import PoolQueue
from clusterkit.services.registry.pool_waits import Finding, Mailboxes, Watch
from tests.simulation.registry.pool_law import violations
from tests.support.marks import with_long


@pytest.mark.law
@pytest.mark.parametrize("seed", with_long(range(500), set(range(500)) - {5, 6}))
def test_a_pool_answers_many_nodes_and_runs_each_call_at_most_once(seed):
    assert violations(seed) == []


def nothing(*_):
    pass


def remove_in_name_only(mailboxes, inbox, request, seconds, timeout, remove_if, look=Mailboxes._look):
    state = look(mailboxes, inbox, request, seconds, timeout, ()).state
    return Finding(state, state in remove_if)


def keep_the_actors_deadline(mailboxes, inbox, request, _seconds, timeout, remove_if, look=Mailboxes._look):
    return look(mailboxes, inbox, request, request.deadline - mailboxes.kernel.now(), timeout, remove_if)


def forget_the_callers_deadline(watch, start=Watch.start):
    start(watch)
    watch._deadline = inf


def count_waiting_blocks_as_busy(queue, quiet_since=PoolQueue.quiet_since):
    blocks, queue.blocks = queue.blocks, {}
    since = quiet_since(queue)
    queue.blocks = blocks
    return since


def check_only_the_first_call(queue, ticket, quiet_since, overdue=PoolQueue.overdue):
    is_first = ticket.number <= min((line[0].number for line in queue.lines.values()), default=inf)
    return overdue(queue, ticket, quiet_since) if is_first else None


BUGS = {  # each with the rule that it breaks, a seed that shows it, and the replacement
    "a moved call stays in its mailbox": ("once", 0, Mailboxes, "_look", remove_in_name_only),
    "the caller's timeout runs in the mailbox": ("answered", 2, Kernel, "postpone", nothing),
    "a kept call expires at its actor": ("answered", 2, Mailboxes, "_look", keep_the_actors_deadline),
    "a missing method fails the call": ("answered", 0, pool, "_is_unable", nothing),
    "nobody looks for idle actors": ("idle", 14, Mailboxes, "probe", nothing),
    "a kept call outlasts its deadline": ("deadline", 6, Watch, "start", forget_the_callers_deadline),
    "no actor is ever stuck": ("ends", 2, Mailboxes, "_is_stuck", nothing),
    "a block that waits keeps its actor busy": ("ends", 0, PoolQueue, "quiet_since", count_waiting_blocks_as_busy),
    "only the first call can be overdue": ("accept", 0, PoolQueue, "overdue", check_only_the_first_call),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_breaks_its_rule(bug, plants):
    rule, likely, *replacement = BUGS[bug]
    plants.setattr(*replacement)
    plants.find(f"rule {rule},", violations, [likely, *range(0, 40, 2)])


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    plants.setattr(PoolQueue, "take", nothing)
    plants.find("rule answered,", violations, [0])
