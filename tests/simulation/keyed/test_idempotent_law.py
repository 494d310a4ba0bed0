"""The law of `Actors.idempotent`: each call takes effect once, in a bank and in drawn actor classes.

``-m long`` plays 300 seeds of the bank, and 500 drawn classes.
"""

import pytest

from clusterkit import CallTimeout
from clusterkit.keyed.model.receipts import BEGUN, Receipts
from clusterkit.keyed.running.receipt_gate import ReceiptGate
from clusterkit.keyed.state.actor_state import ActorState
from tests.simulation.keyed import receipt_law
from tests.simulation.keyed.bank import a_day_at_the_bank, violations
from tests.support import idle
from tests.support.marks import long
from tests.support.seeds import violations_by_seed


@pytest.mark.law
@pytest.mark.simulation(seed=1)
async def test_the_bank_is_right():
    bank = await a_day_at_the_bank()
    assert bank.problems == []
    assert bank.repeats > 0


@pytest.mark.long
@pytest.mark.repeats("test_the_bank_is_right")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, 300, 50))
def test_the_bank_is_right_for_hundreds_of_seeds(first):
    assert violations_by_seed(range(first, first + 50), violations) == {}


@pytest.mark.slow
def test_the_bank_is_wrong_with_plain_calls(plants):
    plants.find("the total is", lambda seed: violations(seed, is_plain=True), range(5))


def answer_before_the_save(gate, request, send, answer):
    gate._process.commit()
    send(request, answer)


FAULTS = {
    "moved receipts are not read": ("booked twice", Receipts, "to_look_up", lambda *_: []),
    "receipts in the snapshot are not read": ("booked twice", Receipts, "find", lambda *_: None),
    "an answer does not wait for the save": ("not in the books", ReceiptGate, "_after_save", answer_before_the_save),
    "an exception hides its change": ("booked twice", ReceiptGate, "note_changes", lambda _: None),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_breaks_the_law(fault, plants):
    rule, *replacement = FAULTS[fault]
    plants.setattr(*replacement)
    plants.find(rule, violations, range(20))


# -- drawn classes


@pytest.mark.law
@pytest.mark.parametrize("seed", [*range(4), *map(long, range(4, 500))])
def test_a_call_of_a_drawn_class_takes_effect_once(seed):
    assert receipt_law.violations(seed) == []


@pytest.mark.long
@pytest.mark.weekly
@pytest.mark.parametrize("seed", range(10))
def test_a_call_of_a_drawn_class_with_threads_takes_effect_once(seed):
    assert receipt_law.violations(seed, has_threads=True) == []


def add_only_answers(receipts, call, state, *rest, added=Receipts.added):
    return receipts if state == BEGUN else added(receipts, call, state, *rest)


def compare_only_now(gate, *args, note_changes=ReceiptGate.note_changes, fail=ReceiptGate.fail, **kwargs):
    note_changes(gate)
    return fail(gate, *args, **kwargs)


FAULTS_OF_DRAWN = {  # what is replaced, and a word of the violation
    "moved receipts are not read": (Receipts, {"to_look_up": lambda *_: []}, "twice"),
    "no receipt before the answer": (Receipts, {"added": add_only_answers}, "twice"),
    "a change is noticed late": (ReceiptGate, {"note_changes": lambda _: None, "fail": compare_only_now}, "twice"),
    "a repeat revives its key": (ActorState, {"note_started": lambda _: None}, "are back"),
    "a repeat deletes any key": (ActorState, {"is_revived": True}, "has lost"),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS_OF_DRAWN)
def test_a_drawn_class_finds_a_planted_fault(fault, plants):
    cls, replaced, word = FAULTS_OF_DRAWN[fault]
    for name, value in replaced.items():
        plants.setattr(cls, name, value)
    plants.find(word, receipt_law.violations, range(40))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_call_is_handled(plants)
    with plants.watching(), pytest.raises(CallTimeout):  # the law reads each key in the end
        receipt_law.violations(0)
