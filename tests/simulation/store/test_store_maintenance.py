"""The ring's store and its voters on maintenance days, and proof that the checker notices when a rule is taken out.

The suite plays a few seeds, and ``-m long`` plays 500. To replay one:
``pytest tests/simulation/store/test_store_maintenance.py -k one_seed --seed 4711``.
"""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from clusterkit.core.gossip import evidence
from clusterkit.node.lifecycle import Lifecycle
from clusterkit.services.locks.voter import Voter
from clusterkit.services.store.protocol.placement import View
from clusterkit.testing import simulate
from tests.simulation.store import store_maintenance as actions
from tests.simulation.store.store_maintenance import ACTIONS, a_maintenance_day, availability
from tests.simulation.store.test_store_formation import IN_MEMORY, no_crashes  # noqa: F401 - a fixture
from tests.support import idle
from tests.support.marks import long


def play(story, seed, *arguments):
    with TemporaryDirectory(dir=IN_MEMORY) as root:
        return simulate(story, Path(root), *arguments, seed=seed)


def problems(seed, *chosen) -> list[str]:
    return play(a_maintenance_day, seed, chosen or None).problems


@pytest.mark.law
@pytest.mark.slow
@pytest.mark.simulation
async def test_guarantees_survive_maintenance_for_one_seed(tmp_path):
    operator = await a_maintenance_day(tmp_path)
    assert operator.problems == [], "\n".join(operator.log)


@pytest.mark.slow
@pytest.mark.parametrize("action", ACTIONS)
def test_guarantees_survive_each_action(action):
    assert problems(1, action) == []


@pytest.mark.long
@pytest.mark.repeats("test_guarantees_survive_maintenance_for_one_seed")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, 500, 50))
def test_guarantees_survive_maintenance_for_500_seeds(first):
    assert {seed: found for seed in range(first, first + 50) if (found := problems(seed))} == {}


def lost_by_clean_stops(seed) -> list[int]:
    """Return the steps of a history after which the store serves with crashes, but not with clean stops."""
    (crashed, first), (stopped, second) = (play(availability, seed, ways) for ways in [("kill", "crash"), ("signal",)])
    assert first.problems == second.problems == []
    return [step for step, pair in enumerate(zip(crashed, stopped, strict=True)) if pair == (True, False)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 31))])
def test_a_history_that_survives_crashes_survives_clean_stops_without_leave_on_close(seed):
    assert lost_by_clean_stops(seed) == []


# Each of these takes a rule out. It returns an action, and a part of the problem that must be found.


def a_leaver_gives_up_its_place(monkeypatch):
    monkeypatch.setattr(View, "_kept", lambda *_: ())
    return actions.reboot_and_failure, "after its reboot"


def a_leaver_always_keeps_its_place(monkeypatch):
    monkeypatch.setattr(View, "_kept", lambda view, _, voters, __: tuple(filter(view.is_away, voters)))
    return actions.shrink_to_one, "as the last member"


def a_new_partition_has_no_place_for_a_stopped_member(monkeypatch):
    monkeypatch.setattr(View, "with_stopped", lambda _, __, running, ___: running)
    return actions.full_shutdown, "lacks a partition"


def leave_on_close_is_ignored(monkeypatch):
    aclose = Lifecycle.aclose
    monkeypatch.setattr(
        Lifecycle, "aclose", lambda life, drain, leave: aclose(life, drain=drain, leave=leave is not False)
    )
    return actions.full_shutdown, "after a full shutdown"


def a_refused_cookie_is_ignored(monkeypatch):
    monkeypatch.setattr(evidence, "rejecting_seeds", lambda _: "")
    return actions.add_misconfigured_machines, "ready without its cluster"


def expected_machines_override_silence(monkeypatch):
    monkeypatch.setattr(
        evidence, "missing_machines", lambda machines, expected, _: "" if machines >= expected else "waits"
    )
    return actions.add_misconfigured_machines, "ready without its cluster"


def a_restored_voter_votes(monkeypatch):
    monkeypatch.setattr(Voter, "_check_marks", lambda *_: False)
    return actions.restore_voter, "was given out"


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "remove_rule",
    [
        a_leaver_gives_up_its_place,
        long(a_leaver_always_keeps_its_place),
        long(a_new_partition_has_no_place_for_a_stopped_member),
        long(leave_on_close_is_ignored),
        long(a_refused_cookie_is_ignored),
        long(expected_machines_override_silence),
        a_restored_voter_votes,
    ],
)
def test_a_missing_rule_is_caught(remove_rule, plants):
    action, symptom = remove_rule(plants)
    plants.find(symptom, lambda seed: problems(seed, action), range(40))


@pytest.mark.long
@pytest.mark.weekly
def test_the_comparison_with_crashes_notices_a_leave(plants):
    leave_on_close_is_ignored(plants)
    with plants.watching():
        assert any(map(lost_by_clean_stops, range(40)))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_write_is_accepted(plants)
    plants.find("cannot write", problems, [0])
