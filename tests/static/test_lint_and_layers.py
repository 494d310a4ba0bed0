"""The code passes the linters and the import contracts; test_typing.py has the type checkers."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent
HUNG = 600.0  # seconds: other tests run beside it

CHECKS = {
    "ruff": ["ruff", "check", "."],
    "format": ["ruff", "format", "--check", "."],
    "layers": ["lint-imports", "--no-logo"],
}


@pytest.mark.timeout(HUNG + 10)
@pytest.mark.parametrize("name", CHECKS)
def test_the_repository_passes_each_check(name: str) -> None:
    program, *arguments = CHECKS[name]
    done = subprocess.run(
        [BIN / program, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=HUNG, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
