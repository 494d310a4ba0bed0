"""A ``tasks.toml`` that is nested too deeply is the user's mistake."""

import pytest

from clusterkit.cli.ask.failure import ExitCode
from tests.integration.cli.test_cli import cli
from tests.integration.support.dead_port import DEAD_ADDRESS


@pytest.mark.slow
@pytest.mark.parametrize("rest", [" = " + "[" * 50_000, ".a" * 1_200 + " = 1"], ids=["brackets", "dots"])
def test_the_agent_refuses_it(tmp_path, rest):
    file = tmp_path / "tasks.toml"
    file.write_text(f"[nap]\ncommand{rest}")
    # In this process, the command would leave its handler behind, which prints the log of later tests.
    done = cli("agent", "one", "--portal", DEAD_ADDRESS, "--tasks", str(file), "--state-dir", str(tmp_path))
    assert (done.returncode, "nested too deeply" in done.stdout + done.stderr) == (ExitCode.USAGE, True)
