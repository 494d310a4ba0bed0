"""Whatever was right on an earlier release is right today.

The same generated programs run on each release, in simulations: the jobs of `test_job_law`, the actors
of `tests.simulation.keyed.test_keyed_law`, and the jobs with loops and retries of `retried_jobs`.
After a release, add its commit to `RELEASES`.
"""

import json
import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.integration.support.store_members import ROOT, release_environment, unpack_release
from tests.support.marks import long

RELEASES = {"0.3.0": "a3414d3e", "0.4.0": "3a4a0656"}
HELP = ["none", "retry", "option"]
RETRIED = "retried_jobs", (0,)


@pytest.fixture(scope="module")
def verdicts(tmp_path_factory):
    """Return a function that runs a family of programs on a release, or with None on today's code."""

    @cache
    def folder_of(release):
        return unpack_release(RELEASES[release], tmp_path_factory.mktemp("release")) if release else ROOT

    @cache
    def run(release, family, seeds):
        command = [sys.executable, Path(__file__).with_name("verdicts.py"), family, *map(str, seeds)]
        environment = os.environ | release_environment(folder_of(release)) | {"PYTHONHASHSEED": "0"}
        report = json.loads(subprocess.check_output(command, env=environment, timeout=3_000))
        assert Path(report["package"]).is_relative_to(folder_of(release) / "clusterkit")
        return report["verdicts"]

    return run


def regressions(earlier, later):
    """Return what is wrong with the programs that were right before.

    A job that hides a failure may need an operator now, since running that step again could repeat a payment.
    """
    assert earlier.keys() == later.keys()
    found = {}
    for program, before in earlier.items():
        after = later[program]
        if before["problems"]:
            continue
        if after["problems"]:
            found[program] = after["problems"]
        elif after.get("seen") != before.get("seen"):
            found[program] = [f"it sees {after['seen']} instead of {before['seen']}"]
        elif HELP.index(after.get("help", "none")) > HELP.index(before.get("help", "none")):
            found[program] = [] if after["may_need_help"] else [f"it needs {after['help']!r} by hand"]
    return {program: problems for program, problems in found.items() if problems}


@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize(
    ("family", "seeds"),
    [
        RETRIED,
        ("waiting_jobs", (0, 1)),
        ("actors", (0, 1, 3)),
        long("retried_jobs", range(1, 40)),
        long("waiting_jobs", range(2, 60)),
        long("actors", range(4, 100)),
    ],
    ids=str,
)
def test_what_was_right_on_an_earlier_release_is_right_today(family, seeds, verdicts):
    for release in RELEASES:
        earlier = verdicts(release, family, seeds)
        assert any(not verdict["problems"] for verdict in earlier.values()), f"nothing is right on {release}"
        assert regressions(earlier, verdicts(None, family, seeds)) == {}, release


@pytest.mark.slow
def test_it_finds_that_0_4_0_never_tries_the_failed_step_of_a_loop_again(verdicts):
    found = regressions(verdicts("0.3.0", *RETRIED), verdicts("0.4.0", *RETRIED))
    loops = [
        found[program] for program in found if re.search("'group', work='(step|lambda)', shares_name=True", program)
    ]
    assert loops
    assert all(problems[0].startswith("it never ends") for problems in loops)
