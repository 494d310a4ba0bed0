"""Compares the table of expected supervisor behaviour with Erlang/OTP, which serves as the reference."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.unit.actors.supervision_runner import rehearse
from tests.unit.actors.supervision_table import ROWS, Row, erlang, random_row

ORACLE = Path(__file__).with_name("supervisor_oracle.erl")
RANDOM_SCRIPTS = 200
SEED = int(os.environ.get("CLUSTERKIT_SUPERVISOR_SEED", "0"))  # another seed generates other scripts

pytestmark = pytest.mark.skipif(
    shutil.which("erl") is None or shutil.which("erlc") is None, reason="Erlang/OTP (erl, erlc) is not installed"
)


@pytest.fixture(scope="module")
def otp(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The oracle, compiled."""
    where = tmp_path_factory.mktemp("otp")
    subprocess.run(["erlc", "-o", str(where), str(ORACLE)], check=True, timeout=60)
    return where


def ask(otp: Path, rows: list[Row]) -> list[list[str]]:
    """Return the observed steps of OTP's supervisors for each row; all rows run concurrently."""
    script = otp / "rows.term"
    script.write_text("".join(erlang(row) for row in rows))
    # With one scheduler, exits are noticed in the order in which they happen, as the table assumes.
    command = ["erl", "+S", "1:1", "-noshell", "-pa", str(otp), "-run", "supervisor_oracle", "run", str(script)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    lines = done.stdout.splitlines()
    assert len(lines) == len(rows), done.stdout[-2000:] + done.stderr[-2000:]
    return [line.split("|") for line in lines]


@pytest.mark.slow
def test_otp_matches_the_table_of_expected_behaviour(otp: Path) -> None:
    seen = ask(otp, list(ROWS))
    differences = {row.title: (row.seen, steps) for row, steps in zip(ROWS, seen, strict=True) if row.seen != steps}
    assert not differences


def test_otp_and_our_supervisor_state_machine_agree_on_random_scripts(otp: Path) -> None:
    rows = [random_row(seed) for seed in range(SEED, SEED + RANDOM_SCRIPTS)]
    seen = ask(otp, rows)
    differences = {row: (rehearse(row), steps) for row, steps in zip(rows, seen, strict=True) if rehearse(row) != steps}
    assert not differences, "the seed stands in the title of a row"
