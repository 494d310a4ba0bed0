"""The example programs of earlier releases run unchanged with today's package, and without a deprecation warning."""

import os
import subprocess
import sys

import pytest

from tests.integration.support.store_members import ROOT, unpack_release

# The programs that end by themselves.
FIRST_NAMES = [
    "account",
    "deadlines",
    "game_cluster.run",
    "greeter",
    "pool",
    "prices",
    "ring_balance",
    "ring_events",
    "scores.run",
    "supervised",
    "telemetry",
]
LATER_NAMES = [
    "ask_all_nodes",
    "cache_a_database.run",
    "call_another_node",
    "call_with_types",
    "find_services.run",
    "jobs.run",
    "limit_jobs",
    "look_inside",
    "restart_after_a_crash",
    "scheduler.run --once",
    "show_key_shares",
    "time_out_and_retry",
    "watch_members",
]
PROGRAMS = {"02fea87": FIRST_NAMES, "74d12d5": LATER_NAMES, "4383212": LATER_NAMES}


@pytest.mark.long
@pytest.mark.parametrize(("commit", "program"), [(commit, name) for commit in PROGRAMS for name in PROGRAMS[commit]])
def test_a_released_example_runs_with_the_current_package(commit, program, tmp_path):
    unpack_release(commit, tmp_path, "examples")
    (tmp_path / "clusterkit").symlink_to(ROOT / "clusterkit")
    variables = {
        "PYTHONPATH": str(tmp_path),
        "PYTHONWARNINGS": "error::DeprecationWarning",
        "CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local"),
    }
    if commit == "02fea87":  # its examples tell the reader to set this
        variables["CLUSTERKIT_COOKIE"] = "a cookie for the examples"

    result = subprocess.run(
        [sys.executable, "-m", *f"examples.{program}".split()],
        cwd=tmp_path,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )

    assert result.returncode == 0, result.stderr
    assert result.stdout
    assert "DeprecationWarning" not in result.stderr
