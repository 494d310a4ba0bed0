"""The records of seeds: what counts as evidence, what each event clears, and the order of the errors."""

import random

import pytest

from clusterkit.core.gossip.formation import SeedState
from clusterkit.core.gossip.seed_table import LOOPS, SeedAddress, SeedRecord, SeedTable
from clusterkit.errors import AuthFailed, EncryptionRequired, WrongRing

ADDRESSES = [SeedAddress(f"10.0.0.{number}:7022", None, f"10.0.0.{number}", 7022) for number in range(4)]
SEED = ADDRESSES[0]


@pytest.fixture
def table():
    table = SeedTable()
    table.start_dialling(SEED, 0.0)
    return table


def report(table, now=0.0):
    return table.report(SEED, "", now, is_member=False)


def test_a_refused_connection_is_evidence_until_the_next_dial_is_slow(table):
    table.note_attempt(SEED, 0.0)
    assert report(table).state is SeedState.UNKNOWN
    table.set_closed(SEED, is_closed=True)
    assert report(table, 100.0).state is SeedState.REFUSES
    table.note_attempt(SEED, 100.0)
    assert [report(table, now).state for now in (100.9, 101.0)] == [SeedState.REFUSES, SeedState.UNKNOWN]


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("error", [AuthFailed, EncryptionRequired])
def test_a_rejection_is_late_unless_the_seed_has_rejected_the_starting_node(table, error, is_early):
    table.set_refusal(SEED, WrongRing("no"), is_early=True)
    assert report(table).state is SeedState.UNKNOWN
    table.set_refusal(SEED, error("no"), is_early=is_early)
    table.forget(SEED)
    table.set_refusal(SEED, error("no"))
    assert (report(table).state, report(table).is_late) == (SeedState.REJECTS, not is_early)
    assert report(table).has_other_encryption == (error is EncryptionRequired)
    assert table.report(SEED, "", 0.0, is_member=True).state is SeedState.MEMBER


def test_an_address_is_the_nodes_own_only_after_many_loops_in_a_row(table):
    table.end_loops(SEED)
    assert not table.is_seed
    while table.count_loop(SEED) < LOOPS:
        assert report(table).state is SeedState.UNKNOWN
    assert report(table).state is SeedState.MEMBER
    table.end_loops(SEED)
    assert (report(table).state, table.is_seed) == (SeedState.UNKNOWN, True)


@pytest.mark.parametrize(("is_linked", "answering"), [(False, [SEED]), (True, [])])
def test_a_balancer_that_leads_to_a_linked_node_brings_no_member(table, is_linked, answering):
    table.count_loop(SEED)
    table.note_answer(SEED, "b", 0.0, is_linked=is_linked)
    assert table.answering == answering


def test_only_an_answer_extends_the_wait_for_a_member(table):
    table.start_dialling(SEED, 10.0)
    assert (table[SEED].expected_name, table[SEED].expected_until) == ("", 3.0)
    table.note_answer(SEED, "b", 10.0, is_linked=False)
    assert (table[SEED].expected_name, table[SEED].expected_until) == ("b", 13.0)


def test_a_forgotten_address_has_a_record_until_its_task_ends(table):
    table.note_answer(SEED, "b", 0.0, is_linked=False)
    table.forget(SEED)
    assert table.is_dialling
    table.stop_dialling(SEED)
    assert table[SEED] == SeedRecord()
    assert not table._records


def test_the_nodes_own_address_is_never_forgotten(table):
    table.note_own(SEED)
    table.forget(SEED)
    assert table[SEED].is_own


@pytest.mark.parametrize("seed", range(20))
def test_outcomes_and_refusals_have_the_order_of_two_dictionaries(seed):
    rng, table, outcomes, refusals = random.Random(seed), SeedTable(), {}, {}
    for now in range(200):
        address, error = rng.choice(ADDRESSES), WrongRing(str(now))
        match rng.choice(["dial", "fail", "refuse", "answer", "member", "forget"]):
            case "dial":
                table.start_dialling(address, now)
                outcomes.setdefault(address, None)
            case "fail":
                table.set_outcome(address, error)
                outcomes[address] = error
            case "refuse":
                table.set_refusal(address, error)
                refusals[address] = error
            case "answer":
                table.note_answer(address, "b", now, is_linked=True)
                outcomes[address] = None
                refusals.pop(address, None)
            case "member":
                table.note_member(address, "b")
                outcomes.pop(address, None)
            case "forget":
                table.forget(address)
                outcomes.pop(address, None)
                refusals.pop(address, None)
        assert list(table.outcomes.items()) == list(outcomes.items())
        assert table.first_refusal is next(iter(refusals.values()), None)
