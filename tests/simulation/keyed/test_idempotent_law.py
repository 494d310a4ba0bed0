"""The law of `Actors.idempotent`: a bank keeps its total and gives only right answers. ``-m long`` plays 300 seeds."""

import pytest

from clusterkit.keyed.model.receipts import Receipts
from clusterkit.keyed.running.receipt_gate import ReceiptGate
from tests.simulation.keyed.bank import a_day_at_the_bank, violations
from tests.support.seeds import first_failing_seed, violations_by_seed


@pytest.mark.simulation(seed=1)
async def test_the_bank_is_right():
    bank = await a_day_at_the_bank()
    assert bank.problems == []
    assert bank.repeats > 0


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, 300, 50))
def test_the_bank_is_right_for_hundreds_of_seeds(first):
    assert violations_by_seed(range(first, first + 50), violations) == {}


@pytest.mark.slow
def test_the_bank_is_wrong_with_plain_calls():
    first_failing_seed(5, lambda seed: violations(seed, is_plain=True), "the total is")


def answer_before_the_save(gate, request, send, answer):
    gate._process.commit()
    send(request, answer)


FAULTS = {
    "moved receipts are not read": (Receipts, "to_look_up", lambda *_: []),
    "receipts in the snapshot are not read": (Receipts, "find", lambda *_: None),
    "an answer does not wait for the save": (ReceiptGate, "_after_save", answer_before_the_save),
    "an exception hides its change": (ReceiptGate, "note_changes", lambda _: None),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_breaks_the_law(fault, monkeypatch):
    monkeypatch.setattr(*FAULTS[fault])
    first_failing_seed(20, violations, "book")
