"""The plugin with which `.ci/run release` leaves out the tests that have passed."""

import pytest

from tests.support.pages import ROOT
from tests.support.resuming import RECORD

pytestmark = pytest.mark.slow

TESTS = """
from pathlib import Path
import pytest

@pytest.fixture
def untidy():
    yield
    assert Path("tidy").exists()

def test_good(): pass
def test_by_chance(): assert Path("luck").exists()
def test_teardown(untidy): pass
"""


@pytest.fixture(params=["0", "1"], ids=["alone", "with a worker"])
def run(request, pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv(RECORD, str(pytester.path / "step"))
    pytester.makepyfile(test_a=TESTS, test_b="def test_other(): pass")
    return lambda: pytester.runpytest_subprocess("-p", "tests.support.resuming", "-n", request.param)


def test_only_failed_tests_run_again_and_one_that_then_passes_is_listed(run, pytester):
    run().assert_outcomes(passed=3, failed=1, errors=1)
    failures = (pytester.path / "failures").read_text().splitlines()
    assert failures == ["step: test_a.py::test_by_chance", "step: test_a.py::test_teardown"]
    (pytester.path / "luck").touch()
    run().assert_outcomes(passed=2, errors=1)
    assert (pytester.path / "repeated").read_text() == "step: test_a.py::test_by_chance\n"


def test_a_repaired_file_runs_as_a_whole_and_is_not_listed(run, pytester):
    run()
    pytester.makepyfile(test_a=TESTS.replace("assert", "assert not"))
    run().assert_outcomes(passed=3)
    assert not (pytester.path / "repeated").exists()
    assert run().ret == 0
