"""The arguments, results and steps of jobs whose classes have moved, or are not imported yet."""

import sys
from dataclasses import dataclass
from importlib import import_module, invalidate_caches
from types import ModuleType

import pytest
from pydantic import create_model

from clusterkit import FailJob
from clusterkit.core.values.payload import PayloadError
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.jobs.model.history import Step
from clusterkit.jobs.running.step_results import Results

MODELS = """
import dataclasses, enum, typing
from clusterkit import job

class Outcome(enum.Enum):
    PAID = "paid"

class Grade(enum.IntEnum):
    HIGH = 1

@dataclasses.dataclass(frozen=True)
class Receipt:
    outcome: Outcome
    {more}

@job
def file(receipts: dict[Outcome, list[Receipt]], *, last: Receipt | None = None) -> set[Receipt]: ...

def charge() -> tuple[Receipt, int]: ...

def pay(): ...
"""
STEP = Step("charge", "step", 0.0)


@pytest.fixture
def module_named(tmp_path, monkeypatch):
    """Return a function that writes a module and imports it. The modules before it are unloaded, and maybe deleted."""
    monkeypatch.syspath_prepend(tmp_path)
    names = []

    def load(name: str | None, more: str = "", *, keeps_files: bool = False) -> ModuleType | None:
        for former in names:
            sys.modules.pop(former, None)
            if not keeps_files:
                (tmp_path / f"{former}.py").unlink(missing_ok=True)
        if name is not None:
            names.append(name)
            (tmp_path / f"{name}.py").write_text(MODELS.format(more=more))
        invalidate_caches()
        return name and import_module(name)

    yield load
    load(None)


def unannotated():
    pass


def test_arguments_and_results_follow_their_classes(module_named):
    def values(shop):
        receipt = shop.Receipt(shop.Outcome.PAID)
        return [{shop.Outcome.PAID: [receipt]}], {"last": receipt}, {receipt}

    old = module_named("billing_before")
    args, kwargs, result = values(old)
    arguments, packed = job_type(old.file).pack_arguments(args, kwargs), job_type(old.file).pack_result(result)
    new = module_named("billing_after")
    assert (*job_type(new.file).unpack_arguments(*arguments), job_type(new.file).unpack_result(packed)) == values(new)
    with pytest.raises(PayloadError, match="amount"):
        job_type(module_named("billing_later", "amount: int").file).unpack_arguments(*arguments)


def test_the_results_of_steps_follow_their_classes(module_named):
    def values(shop):
        return shop.Receipt(shop.Outcome.PAID), shop.Outcome.PAID, shop.Grade.HIGH

    old = module_named("billing_before")
    steps = [Results(unannotated).pack(value, STEP) for value in values(old)]
    annotated = Results(old.charge).pack((old.Receipt(old.Outcome.PAID), None), STEP)  # None contradicts it
    new = module_named("billing_after")
    found = [Results(new.pay).unpack(step.result, step) for step in steps]
    assert [(type(value), value) for value in found] == [(type(value), value) for value in values(new)]
    assert Results(new.charge).unpack(annotated.result, annotated) == (new.Receipt(new.Outcome.PAID), None)


def test_of_two_classes_with_the_name_of_a_moved_one_the_module_of_the_step_decides(module_named, monkeypatch):
    step = Results(unannotated).pack(module_named("billing_before").Outcome.PAID, STEP)
    other, new = module_named("billing_other"), module_named("billing_after")
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, other.__name__, other)
        assert Results(new.pay).unpack(step.result, step) is new.Outcome.PAID
        with pytest.raises(FailJob, match="Outcome"):
            Results(unannotated).unpack(step.result, step)


def test_a_class_that_is_not_imported_yet_is_neither_imported_nor_mistaken_for_another(module_named, caplog):
    results = Results(unannotated)
    payments = module_named("lazy_payments")
    outcome, grade = (results.pack(value, STEP) for value in (payments.Outcome.PAID, payments.Grade.HIGH))
    assert "lazy_payments.Outcome and has imported that module itself" in caplog.text
    module_named("other_payments", keeps_files=True)
    with pytest.raises(FailJob, match="import lazy_payments") as caught:
        Results(unannotated).unpack(outcome.result, outcome)
    assert "rename" not in str(caught.value)
    assert type(Results(unannotated).unpack(grade.result, grade)) is int
    assert "lazy_payments.Grade, which is not loaded" in caplog.text
    assert "lazy_payments" not in sys.modules
    payments = import_module("lazy_payments")
    assert Results(unannotated).unpack(outcome.result, outcome) is payments.Outcome.PAID


def test_a_stored_model_may_have_a_field_that_its_class_has_lost(module_named):
    shop = module_named("billing_models")
    shop.Bill = create_model("Bill", __module__=shop.__name__, cents=(int, 0), note=(str, ""))
    step = Results(unannotated).pack(shop.Bill(cents=5, note="late"), STEP)
    shop.Bill = create_model("Bill", __module__=shop.__name__, cents=(int, 0))
    assert Results(unannotated).unpack(step.result, step) == shop.Bill(cents=5)


@pytest.mark.stored
def test_a_defaultdict_that_a_step_has_stored_without_an_annotation_is_read():
    step = STEP._replace(annotation="=collections:defaultdict", result=b"\x81\xa1k\x91\x01")
    assert Results(unannotated).unpack(step.result, step) == {"k": [1]}


@dataclass
class CacheStats:
    """A program's class with the name of one of ours."""

    hits: int


def test_our_moved_class_that_is_not_imported_yet_is_not_mistaken_for_a_class_of_the_program(monkeypatch):
    monkeypatch.delitem(sys.modules, "clusterkit.services.cache.results", raising=False)
    step = Results(unannotated).pack(CacheStats(1), STEP)._replace(annotation="=clusterkit.cache.results:CacheStats")
    with pytest.raises(FailJob, match=r"import clusterkit\.services\.cache\.results "):
        Results(unannotated).unpack(step.result, step)
