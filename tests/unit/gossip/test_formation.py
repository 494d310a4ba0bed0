"""The pure rules for creating a store."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit import NodeId
from clusterkit.base.worker_names import is_worker_name, node_name
from clusterkit.core.gossip.formation import (
    SeedReport,
    SeedState,
    count_machines,
    missing_machines,
    missing_seeds,
    missing_workers,
    overridden_seeds,
    rejecting_seeds,
    shared_address,
    stopped_seeds,
)

STATES = {"m": SeedState.MEMBER, "r": SeedState.REFUSES, "?": SeedState.UNKNOWN, "x": SeedState.REJECTS}


def seeds(states):
    return [SeedReport(f"seed{number}", f"host{number}", STATES[state], "why") for number, state in enumerate(states)]


@pytest.mark.parametrize("states", ["m", "mm?", "mrr", "mr", "mmm??", "mmrr"])
def test_a_majority_or_a_seed_whose_peers_all_refuse_is_evidence(states):
    assert missing_seeds(seeds(states)) == ""


@pytest.mark.parametrize("states", ["", "r", "rrr", "?", "m?", "mr?", "m??", "mm??", "mmrr?"])
def test_insufficient_seed_evidence_names_the_remedy(states):
    assert "expected_machines=1" in missing_seeds(seeds(states))


def test_a_node_without_seeds_needs_no_evidence():
    assert missing_seeds(None) == ""


def test_the_workers_of_one_machine_count_once():
    reports = [SeedReport(f"port {port}", "web1", SeedState.MEMBER) for port in range(3)]
    assert "web2" in missing_seeds([*reports, SeedReport("web2", "web2", SeedState.UNKNOWN)])


def test_a_machine_with_a_silent_seed_does_not_count():
    assert missing_seeds([SeedReport("a", "web1", SeedState.MEMBER), SeedReport("b", "web1", SeedState.UNKNOWN)])


@given(st.lists(st.booleans(), min_size=1, max_size=9))
def test_two_sides_of_a_split_never_both_have_evidence(sides):
    views = ["".join("m" if side is own else "?" for side in sides) for own in (True, False)]
    assert any(missing_seeds(seeds(view)) for view in views)


def test_only_named_nodes_on_loopback_imitate_machines():
    local = [NodeId(f"n{port}", "127.0.0.1", port) for port in (1, 2, 3)]
    remote = [NodeId(f"n{port}", "10.0.0.1", port) for port in (1, 2, 3)]
    assert count_machines(local, is_group=False) == 3
    assert count_machines(local, is_group=True) == count_machines(remote, is_group=False) == 1


@pytest.mark.parametrize("states", ["mmm", "mmmrrr", "mmm??", "mmmmr??"])
def test_expected_machines_are_enough_with_a_majority_or_without_silence(states):
    assert missing_machines(3, 3, seeds(states)) == missing_machines(3, 3, None) == ""


@pytest.mark.parametrize("states", ["mmm???", "mmmrr?", "???"])
def test_silent_seeds_block_the_expected_machines(states):
    assert "clusterkit store create" in missing_machines(3, 3, seeds(states))


@given(st.lists(st.booleans(), min_size=1, max_size=9), st.integers(2, 5))
def test_two_sides_of_a_split_never_both_have_their_expected_machines(sides, expected):
    views = ["".join("m" if side is own else "?" for side in sides) for own in (True, False)]
    assert any(missing_machines(view.count("m"), expected, seeds(view)) for view in views)


def test_a_seed_that_refuses_the_cookie_is_named():
    assert "(seed4)" in rejecting_seeds(seeds("mmmmx?"))
    assert rejecting_seeds(seeds("mr?")) == rejecting_seeds(None) == ""


def test_a_seed_that_refuses_over_encryption_is_named_with_that_cause():
    cause = rejecting_seeds([seeds("x")[0]._replace(has_other_encryption=True)])
    assert ("encryption (seed0)" in cause, "cookie" in cause) == (True, False)


def test_only_missing_evidence_is_overridden():
    assert "seed1: why" in overridden_seeds(seeds("m?"))
    assert overridden_seeds(seeds("mm?")) == overridden_seeds(seeds("mrr")) == overridden_seeds(None) == ""


def test_stopped_seeds_are_a_doubt_unless_a_majority_has_met():
    assert "seed3: why" in stopped_seeds(seeds("mmmrrr"))
    assert stopped_seeds(seeds("mmmrr")) == stopped_seeds(seeds("")) == stopped_seeds(None) == ""


def test_one_expected_machine_ignores_silent_seeds():
    assert "2 of the 3" in missing_machines(2, 3, seeds("mmr"))
    assert missing_machines(1, 1, seeds("???")) == ""


@given(st.text("abc", min_size=1, max_size=64), st.text("abc-", max_size=58), st.integers(1, 300))
def test_machines_that_differ_in_their_last_letter_get_different_names(group, stem, number):
    one, other = (node_name(group, number, f"{stem}{last}") for last in "xy")
    assert one != other
    assert NodeId.parse(f"{one}@host:1").name == one
    assert is_worker_name(one, group, f"{stem}x.example")
    assert not is_worker_name(one, group, f"{stem}y")


def test_unmet_workers_are_named_up_to_a_limit():
    assert missing_workers([]) == ""
    reason = missing_workers([f"shop-{number}" for number in range(1, 8)])
    assert "shop-5; and 2 more" in reason


def test_members_that_announce_one_address_are_named_unless_they_are_runs_of_one_node():
    members = [NodeId("a", "172.17.0.2", 7022, 1), NodeId("a", "172.17.0.2", 7022, 2), NodeId("b", "172.17.0.2", 7023)]
    assert shared_address(members) == ""
    problem = shared_address([*members, NodeId("c", "172.17.0.2", 7022)])
    assert "a and c at 172.17.0.2:7022" in problem
    assert "CLUSTERKIT_ADVERTISE" in problem
