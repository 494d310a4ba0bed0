"""The law of `Actors.idempotent`: each call takes effect once, in a bank, in drawn actor classes and in jobs.

``-m long`` plays 300 seeds of the bank, 500 drawn classes, and 200 seeds of the jobs.
"""

import asyncio

import pytest

from clusterkit import CallTimeout
from clusterkit.jobs.model import transitions
from clusterkit.services.keyed import repeating
from clusterkit.services.keyed.model.receipts import BEGUN, Receipts
from clusterkit.services.keyed.running.receipt_gate import ReceiptGate
from tests.simulation.keyed import receipt_law, transfer_law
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


def compare_only_now(gate, *args, with_begun=ReceiptGate._with_begun, fail=ReceiptGate.fail, **kwargs):
    with_begun(gate, gate._state.peek())
    return fail(gate, *args, **kwargs)


FAULTS_OF_DRAWN = {  # what is replaced, and a word of the violation
    "moved receipts are not read": (Receipts, {"to_look_up": lambda *_: []}, "twice"),
    "no receipt before the answer": (Receipts, {"added": add_only_answers}, "twice"),
    "a change is noticed late": (ReceiptGate, {"_with_begun": lambda _, new: new, "fail": compare_only_now}, "twice"),
    "a repeat revives its key": (ReceiptGate, {"answer_repeats": lambda _: asyncio.sleep(0)}, "are back"),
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


# -- jobs that run again


@pytest.mark.law
@pytest.mark.parametrize("seed", [*range(4), *map(long, range(4, 200))])
def test_a_transfer_that_is_retried_moves_its_money_once(seed):
    assert transfer_law.violations(seed) == []


def begin_at_any_capture(gate, present):
    for request in list(gate._unchanged):
        gate._begin(request)
    return present._replace(receipts=gate._state.receipts)


def ignore_repeat_calls(record, now, retry=transitions.retry, **_):
    return retry(record, now)


FAULTS_OF_JOBS = {
    "a job forgets its first start": ("booked twice", transitions, "_first_start", lambda _: 0.0),
    "a job knows only its last start": ("booked twice", transitions, "_first_start", lambda record: record.started),
    "defaults are compared": ("stranded: IdReused", repeating, "without_defaults", lambda value: value),
    "a read saves a begun receipt": ("has not answered", ReceiptGate, "_with_begun", begin_at_any_capture),
    "repeat_calls is ignored": ("cannot finish", transitions, "retry", ignore_repeat_calls),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS_OF_JOBS)
def test_a_retried_transfer_finds_a_planted_fault(fault, plants):
    rule, *replacement = FAULTS_OF_JOBS[fault]
    plants.setattr(*replacement)
    plants.find(rule, transfer_law.violations, range(30))
