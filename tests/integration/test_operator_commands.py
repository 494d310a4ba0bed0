"""What an operator does about a cluster in trouble, against real processes."""

import shlex
import subprocess

import pytest

from tests.integration.test_cli import COMMAND, PATIENCE, Started, environment, eventually
from tests.integration.test_cli_commands import asked

pytestmark = pytest.mark.slow

AT_ONCE = ("--slow-handler=0", "--slow-lock=0", "--slow-subscriber=0", "--slow-job=0")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """A node in trouble, and a member that does not have its classes."""
    folder = tmp_path_factory.mktemp("trouble")
    local = {"CLUSTERKIT_LOCAL_DIR": str(folder)}
    started = [plain := Started(folder, "plain", **local)]
    try:
        app = ("--app", "tests.integration.troubled_app:main", "--seed", plain.address)
        started.append(Started(folder, "shop", *app, **local))
        started[1].says("in trouble")
        yield started
    finally:
        for node in started:
            node.end()


def test_every_suggested_command_works_in_a_shell(nodes, tmp_path):
    plain, shop = nodes
    wanted = ["handlers", "locks", "subscribers", "jobs"]
    eventually(lambda: asked(plain, "status", *AT_ONCE).data["attention"] == wanted, "all warnings")
    done = asked(plain, "-o", "table", "status", *AT_ONCE)
    assert ("\x1b" in done.out, "leader" in done.out, "is healthy" in done.out) == (False, False, False)
    assert done.code == 0 or "fail  event loop" in done.out
    assert asked(plain, "status", "--strict").code == 1
    commands = {line.partition("next: ")[2] for line in done.lines if "next: " in line}
    assert len(commands) == 6
    printed = ""
    for command in commands:
        script = f'clusterkit() {{ {shlex.join(COMMAND)} "$@"; }}; {command}'
        env = environment(CLUSTERKIT_TIMEOUT="60")
        ran = subprocess.run(
            ["bash", "-c", script], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=False
        )
        assert ran.returncode == 0, (command, ran)
        printed += ran.stdout
    assert '"missed": 2' in printed
    shop.says("lock lost")
