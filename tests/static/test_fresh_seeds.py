"""`.ci/run laws` reaches every law, draws new seeds, and prints commands that replay a failure."""

import re
import shlex
import sys

import pytest

from tests.support.laws import find_laws
from tests.support.pages import ROOT

LAW = """
    import pytest

    @pytest.mark.law
    @pytest.mark.parametrize("kind", ["good", "a bad one"])
    @pytest.mark.parametrize("seed", range(3))
    def test_law(seed, kind):
        assert seed < 3 or kind == "good", f"broken by {seed}"

    def test_that_is_no_law():
        assert False
"""  # indented, or this file would count as a law


def test_each_simulation_in_the_table_of_promises_and_each_file_named_as_a_law_gets_fresh_seeds():
    found = {file for law in find_laws([ROOT / "tests"]) for file in law.files}
    page = (ROOT / "docs/contributing/contributing.md").read_text()
    promised = [ROOT / "tests" / name for name in re.findall(r"\| `(simulation/\S+\.py)`", page)]
    assert len(promised) > 10
    named = [*ROOT.glob("tests/simulation/*/test_*law.py"), *ROOT.glob("tests/property/*/test_*law*.py")]
    assert {str(file) for file in [*promised, *named]} <= found


@pytest.mark.slow
def test_each_run_has_new_seeds_and_its_command_replays_only_the_failure(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makeini("[pytest]\nmarkers = law\naddopts = -p clusterkit.testing.plugin -p tests.support.law_seeds")
    pytester.makepyfile(test_a=LAW)
    results = [pytester.run(sys.executable, "-m", "tests.support.laws", "0", ".") for _ in range(2)]
    messages = [re.search(r"broken by \d+", result.stdout.str())[0] for result in results]
    assert [result.ret for result in results] == [1, 1]
    assert messages[0] != messages[1]
    assert results[0].outlines[-2].startswith("== failed")
    replay = pytester.run(*shlex.split(results[0].outlines[-1]))
    replay.assert_outcomes(failed=1)
    assert messages[0] in replay.stdout.str()
