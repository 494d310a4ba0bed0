"""A planted fault counts as found only by its own rule, and every law shows that it fails if nothing gets done."""

import asyncio
import logging
import re
from contextlib import suppress
from types import SimpleNamespace

import pytest

from tests.support.laws import find_laws
from tests.support.pages import ROOT
from tests.support.plants import failed_assertion

FAILED = pytest.fail.Exception


@pytest.fixture
def product():
    return SimpleNamespace(send=lambda _: None)


def test_only_the_named_rule_counts(plants):
    violations = {0: [], 1: ["a message is late"], 2: ["a message is late", "a message is lost"]}
    assert plants.find("is lost", violations.get, range(3)) == 2
    with pytest.raises(FAILED, match="is late"):
        plants.find("is lost", violations.get, range(2))
    with pytest.raises(ValueError, match="name the rule"):
        plants.find("", violations.get, range(3))


async def read_a_former_attribute(message):
    return message.former


@pytest.mark.parametrize("plant", [lambda: None, lambda message: message.former, read_a_former_attribute])
def test_a_stale_plant_fails_although_its_error_is_caught_and_its_rule_is_broken(plant, product, plants):
    def check(seed):
        with suppress(Exception):
            asyncio.run(product.send(seed))
        return ["a message is lost"]

    plants.setattr(product, "send", plant)
    with pytest.raises(FAILED, match="stale"):
        plants.find("is lost", check, [0])


def test_an_error_that_a_plant_causes_elsewhere_is_seen_in_a_silenced_log(plants, caplog):
    def check(_):
        logging.getLogger("clusterkit.topics").error("a batch has failed", exc_info=TypeError())
        return ["a message is lost"]

    caplog.set_level(logging.CRITICAL, "clusterkit")
    with pytest.raises(FAILED, match="stale"):
        plants.find("is lost", check, [0])
    assert logging.getLogger("clusterkit").level == logging.CRITICAL


def test_an_error_that_a_caller_gets_is_seen_in_its_violation(plants):
    with pytest.raises(FAILED, match="stale"):
        plants.find("has failed", lambda _: [f"a call has failed: {AttributeError()!r}"], [0])


def test_only_an_assertion_counts_as_a_violation():
    def fail(error):
        raise error

    assert failed_assertion(int) == []
    assert failed_assertion(fail, ExceptionGroup("tasks", [AssertionError("lost")])) == ["lost"]
    with pytest.raises(TimeoutError):
        failed_assertion(fail, TimeoutError())


def test_every_law_has_a_plant_that_makes_the_product_do_nothing():
    files = [ROOT / law.name for law in find_laws([ROOT / "tests"]) if not law.uses_hypothesis]
    test = "\ndef test_the_law_fails_if_nothing_gets_done("
    assert {file.name for file in files if test not in file.read_text(encoding="utf-8")} == set()


def test_no_simulation_plants_a_fault_with_plain_monkeypatch():
    unwatched = re.compile(r"^def test_\w*planted\w*\([^)]*monkeypatch", re.MULTILINE)
    files = (ROOT / "tests/simulation").rglob("test_*.py")
    assert {file.name for file in files if unwatched.search(file.read_text(encoding="utf-8"))} == set()
