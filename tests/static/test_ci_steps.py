"""The two lists of `.ci/run` cover the suite. The script runs here with a stand-in for each program that it starts."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.pages import ROOT
from tests.support.selection import PARTS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the script is written for Linux")

STAND_IN = """#!/bin/sh
echo "$*" >>"$CALLS"
case "$*" in
    *"$FAILING"*) exit 1 ;;
    *purelib*) dirname "$0"; exit ;;
    "-m venv "*) for folder; do :; done ;;
    "create "*) folder=$5 ;;
    *) exit ;;
esac
mkdir -p "$folder/bin"
for name in python pip pytest clusterkit; do cp "$0" "$folder/bin/$name"; done
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs the script, and returns its result and the arguments of the programs it started."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / "README.md", tmp_path)
    for name in ("python3", "apt-get", "micromamba", "unshare"):
        (tmp_path / name).write_text(STAND_IN)
        (tmp_path / name).chmod(0o755)
    calls = tmp_path / "calls"

    def run(*arguments, failing="no command"):
        calls.write_text("")
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "CALLS": str(calls), "FAILING": failing}
        command = ["bash", tmp_path / ".ci/run", *arguments]
        result = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)
        return result, calls.read_text()

    return run


def steps_of(result):
    assert result.returncode == 0, result.stderr
    return re.findall(r"^== (\w+) \(", result.stdout, re.MULTILINE)


def parts_of(calls):
    return sorted(re.findall(r"--part (\w+)", calls))


def test_the_two_lists_run_each_step_and_each_part_once(run):
    change, change_calls = run()
    release, release_calls = run("release")
    defined = re.findall(r"^step_(\w+)\(", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert sorted(steps_of(change) + steps_of(release)) == sorted(defined)
    assert parts_of(change_calls) == ["essential", "quick", "rest"]
    assert ".ci/released.py interface\n" in change_calls
    assert parts_of(change_calls + release_calls) == sorted(PARTS)


def test_each_step_of_a_release_runs_alone(run):
    run()
    for step in steps_of(run("release")[0]):
        assert steps_of(run(step)[0]) == [step]


def test_steps_that_make_their_own_environment_need_no_earlier_run(run):
    steps = ["lowest", "newest", "free_threaded"]
    assert steps_of(run(*steps)[0]) == steps


@pytest.mark.parametrize("failing", ["--part quick", "released.py interface", "--part essential", "--part rest"])
def test_a_failed_step_fails_the_run(run, failing):
    result, calls = run(failing=failing)
    assert result.returncode == 1
    assert calls.endswith(f"{failing}\n")


@pytest.mark.parametrize(
    ("arguments", "advice"), [("release", "servers quick"), ("quick lowset", "lowest"), ("release lowest", "Usage")]
)
def test_a_wrong_step_or_a_missing_environment_is_refused_before_any_work(run, arguments, advice):
    result, calls = run(*arguments.split())
    assert (result.returncode, calls) == (2, "")
    assert advice in result.stderr
