"""The ring's state stays correct in random runs of its model, and each of its rules is needed.

The suite runs 250 seeds of `ring_model`, and ``-m long`` runs 100,000.
To replay a failing seed, call ``run(4711)`` from `ring_convergence`.
"""

from collections.abc import Callable

import pytest

from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.frames import Delta, Safeguards
from clusterkit.core.gossip.replication.state import RingState
from tests.simulation.gossip import ring_mistakes
from tests.simulation.gossip.ring_convergence import run, wrong_under
from tests.simulation.gossip.ring_mistakes import MISTAKES, SAFE, Plant
from tests.support.plants import Plants

SEEDS = 250
"""Every mistake below is found within them."""
CHUNK = 125
NOW = 1_760_000_000.0


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_no_update_is_lost_or_resurrected(first: int) -> None:
    assert wrong_under(range(first, first + CHUNK)) == {}


@pytest.mark.long
@pytest.mark.repeats("test_no_update_is_lost_or_resurrected")
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("first", range(0, 100_000, 10_000))
def test_no_update_is_lost_or_resurrected_in_a_hundred_thousand_runs(first: int) -> None:
    assert wrong_under(range(first, first + 10_000)) == {}


# -- rare ways to go wrong, which are played out by hand


def announced(name: str, incarnation: int, safeguards: Safeguards) -> RingState:
    made = RingState(Writer(name, incarnation), safeguards=safeguards)
    made.announce("10.0.0.1", 7022, b"", NOW)
    return made


def agree(*states: RingState) -> None:
    for one in (*states, *states):
        for two in states:
            one.merge(two.full(), NOW)


def began_anew(state: RingState, name: str, incarnation: int, safe: Safeguards) -> RingState:
    """A process comes back with this state: its own file, or a seed's."""
    made = RingState(Writer(name, incarnation), safeguards=safe)
    made.merge(state.full(), NOW)
    made.announce("10.0.0.1", 7022, b"", NOW)
    return made


def weight(state: RingState, name: str) -> int:
    entry = state.entry(name)
    return 0 if entry is None else entry.weight


def a_member_reports_another_state(safe: Safeguards) -> bool:
    """The old incarnation sent an insert to only one member, which then reports a different state."""
    a, b, c = announced("a", 7, safe), announced("b", 8, safe), announced("c", 9, safe)
    agree(a, b, c)
    change = a.insert("d", "10.0.0.4", 7022, NOW)
    a = began_anew(c, "a", 10, safe)
    agree(a, c)
    b.deliver(change, NOW)
    a.report("c", c.ring_digest)
    a.report("b", b.ring_digest)
    a.retire()
    agree(a, b, c)
    return all("d" in state for state in (a, b, c))


def a_member_returns_after_its_report(safe: Safeguards) -> bool:
    """After all have reported, a member restarts from a state with changes that only it knew, and is seen."""
    a, b, c = announced("a", 7, safe), announced("b", 8, safe), announced("c", 9, safe)
    agree(a, b, c)
    insert = a.insert("d", "10.0.0.4", 7022, NOW)
    aside = RingState(Writer("b", 20), safeguards=safe)  # the other island has the insert
    aside.merge(b.full(), NOW)
    aside.deliver(insert, NOW)
    a = began_anew(c, "a", 10, safe)
    agree(a, b, c)
    for member in (b, c):
        a.report(member.me.name, member.ring_digest)
    a.deliver(aside.announce("10.0.0.2", 7022, b"", NOW), NOW)
    a.retire()
    agree(a, aside, c)
    return all("d" in state for state in (a, aside, c))


def a_delta_over_a_retirement(safe: Safeguards) -> bool:
    """An absent member asks with its clock. Meanwhile an incarnation has retired, one of whose changes it lacks."""
    a, b, away = announced("a", 7, safe), announced("b", 8, safe), RingState(Writer("c", 9), safeguards=safe)
    agree(a, b, away)
    a.update("b", 5, NOW)
    agree(a, b)
    a = began_anew(a, "a", 10, safe)
    agree(a, b)
    a.report("b", b.ring_digest)
    assert a.retire() is not None
    answer = a.answer(away.clock())
    if isinstance(answer, Delta):
        away.apply(answer, NOW)
    else:
        away.merge(answer, NOW)
    return weight(away, "b") == 5


def a_floor_comes_without_what_it_retires(safe: Safeguards) -> bool:
    """A name is retired, removed, forgotten and inserted again, and the insert reaches a member that was absent."""
    a, b, c = announced("a", 7, safe), announced("b", 8, safe), announced("c", 9, safe)
    away = RingState(Writer("e", 11), safeguards=safe)
    agree(b, c, away)
    agree(a, b, c)
    a.update("b", 5, NOW)
    a = began_anew(a, "a", 10, safe)
    agree(a, b, c)
    for member in (b, c):
        a.report(member.me.name, member.ring_digest)
    assert a.retire() is not None
    b.merge(a.full(), NOW)
    b.remove("a")
    c.merge(b.full(), NOW)
    c.forget_removals()
    away.deliver(c.insert("a", "10.0.0.1", 7022, NOW), NOW)
    agree(away, b, c)
    return all(weight(state, "b") == 5 for state in (away, b, c))


def a_change_comes_late_from_a_closed_incarnation(safe: Safeguards) -> bool:
    """All have reported; then one of them receives what the old incarnation had sent it, and takes it or not."""
    a, b, c = announced("a", 7, safe), announced("b", 8, safe), announced("c", 9, safe)
    agree(a, b, c)
    late = a.update("b", 5, NOW)
    a = began_anew(c, "a", 10, safe)
    agree(a, b, c)
    for member in (b, c):
        a.report(member.me.name, member.ring_digest)
    b.deliver(late, NOW)
    assert a.retire() is not None
    agree(a, b, c)
    return all("b" in state for state in (a, b, c))


def a_forgotten_removal_is_passed_on(safe: Safeguards) -> bool:
    """A member forgets a removal. A second merges its whole state, and sends a third what it lacks."""
    a, b, c = announced("a", 7, safe), announced("b", 8, safe), announced("c", 9, safe)
    a.insert("d", "10.0.0.4", 7022, NOW)
    agree(a, b, c)
    a.remove("d")
    a.forget_removals()
    b.merge(a.full(), NOW)
    answer = b.answer(c.clock())
    if isinstance(answer, Delta):
        c.apply(answer, NOW)
    else:
        c.merge(answer, NOW)
    return "d" not in c


def an_incarnation_that_is_only_heard_of(safe: Safeguards) -> bool:
    """A member that has just restarted is removed, and the remover knows of the restart only from a claim."""
    a, b = announced("a", 7, safe), announced("b", 8, safe)
    agree(a, b)
    b.merge_claim("a", Claim(10, 0, Rank.ALIVE, ready=True))
    b.remove("a")
    b.merge(began_anew(a, "a", 10, safe).full(), NOW)
    return "a" not in b


SCENES: dict[Plant, Callable[[Safeguards], bool]] = {
    ring_mistakes.forgotten_frontier_not_merged: a_forgotten_removal_is_passed_on,
    ring_mistakes.removal_fences_only_entries: an_incarnation_that_is_only_heard_of,
    ring_mistakes.closed_incarnations_accepted: a_change_comes_late_from_a_closed_incarnation,
    ring_mistakes.any_digest_is_a_report: a_member_reports_another_state,
    ring_mistakes.reports_outlive_the_view: a_member_returns_after_its_report,
    ring_mistakes.delta_for_another_floor: a_delta_over_a_retirement,
    ring_mistakes.floor_taken_from_any_change: a_floor_comes_without_what_it_retires,
}


@pytest.mark.parametrize("scene", SCENES.values(), ids=[scene.__name__ for scene in SCENES.values()])
def test_each_scripted_scenario_passes_with_all_safeguards(scene: Callable[[Safeguards], bool]) -> None:
    assert scene(SAFE)


# -- each rule is needed, and the model can see


RULES: dict[Plant, str] = {
    ring_mistakes.no_causal_wait: "lost: ",
    ring_mistakes.no_base_on_deltas: "lost: ",
    ring_mistakes.winner_chosen_at_merge: "lost: ",
    ring_mistakes.merge_takes_the_greater_side: "lost: ",
    ring_mistakes.no_fence: "back: ",
    ring_mistakes.context_without_what_was_replaced: "back: ",
    ring_mistakes.retirement_without_its_context: "back: ",
    ring_mistakes.merge_is_a_union: "back: ",
    ring_mistakes.one_writer_over_restarts: "dot: ",
    ring_mistakes.no_removal_frontier: "fence: ",
    ring_mistakes.fence_dropped_by_gc: "fence: ",
    ring_mistakes.fence_stays_behind: "fence: ",
    ring_mistakes.fence_not_in_deltas: "fence: ",
    ring_mistakes.insert_under_a_removed_incarnation: "fence: ",
    ring_mistakes.removal_forgets_without_a_frontier: "fence: ",
    ring_mistakes.claims_fall: "claim: ",
    ring_mistakes.claims_of_old_incarnations_count: "rest: ",
    ring_mistakes.whole_value_winner: "read: ",
    ring_mistakes.weights_win_with_their_address: "read: ",
    ring_mistakes.stamp_not_above_what_it_replaces: "read: ",
    ring_mistakes.lower_incarnations_stand: "read: ",
    ring_mistakes.retirement_without_reports: "floor: ",
    ring_mistakes.floors_cover_nothing: "rest: ",
    ring_mistakes.removed_state_is_kept: "rest: ",
    ring_mistakes.refutation_without_a_number: "rest: ",
}
"""The rule that each mistake without a scripted scenario must break."""


@pytest.mark.slow
@pytest.mark.parametrize("mistake", [each for each in MISTAKES if each not in SCENES], ids=lambda each: each.__name__)
def test_random_runs_of_the_model_find_a_planted_mistake(mistake: Plant, plants: Plants) -> None:
    safeguards = mistake(plants)
    plants.find(RULES[mistake], lambda seed: list(filter(None, [run(seed, safeguards)])), range(SEEDS))


@pytest.mark.parametrize("mistake", SCENES, ids=lambda each: each.__name__)
def test_a_scripted_scenario_finds_its_planted_mistake(mistake: Plant, plants: Plants) -> None:
    safeguards = mistake(plants)
    with plants.watching():
        assert not SCENES[mistake](safeguards)


def test_there_are_at_least_twenty_mistakes() -> None:
    assert len(MISTAKES) >= 20
