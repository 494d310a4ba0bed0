"""The `clusterkit status` screens in docs/operations/command-line.md match the output of a real cluster."""

import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from docs.scripts.cli_transcripts import Same
from docs.scripts.make_cli_page import PAGE, programs
from tests.integration.cli.test_cli import Started, eventually
from tests.integration.cli.test_cli_commands import Done, piped

TEXT = PAGE.read_text()
HEALTHY, UNHEALTHY = re.findall(r"^```console\n\$ clusterkit status\n(.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)


@pytest.fixture(name="three")
def _three(tmp_path: Path) -> Iterator[dict[str, Started]]:
    """The cluster of the page, on ports that the system chose."""
    (tmp_path / "greetings.py").write_text(programs(TEXT)["greetings.py"])
    nodes: dict[str, Started] = {}
    try:
        for name in ("alpha", "bravo", "charlie"):
            seeds = [word for each in nodes.values() for word in ("--seed", each.address)]
            options = ("--app", "greetings:main", *seeds)
            nodes[name] = Started(tmp_path, name, *options, ring="demo", PYTHONPATH=str(tmp_path))
            nodes[name].says("look: clusterkit")
        yield nodes
    finally:
        for each in nodes.values():
            each.end()


def status(node: Started, *options: str) -> Done:
    return piped("-p", node.port, "-o", "table", *options, "status")


def shows(done: Done, screen: str) -> bool:
    """Whether the output matches a documented screen, ignoring event loop stalls caused by a busy machine."""
    ended = f"(exit code {done.code})\n" if done.code else ""
    printed = re.sub(r"(?<=clusterkit )-p \d+ ", "", done.out)  # the page uses the default port
    found = f"{Same()(printed).rstrip()}\n{ended}"
    return found == screen or ("fail  event loop" in found and _without_loops(found) == _without_loops(screen))


def _without_loops(screen: str) -> str:
    """Return the rows of a screen without the event loop row."""
    return re.sub(r"^\w+ +event loop.*\n(?: .*\n)*", "", screen.partition("\n\n")[0] + "\n", flags=re.MULTILINE)


def test_documented_screens_before_and_after_a_crash_match_the_output(three: dict[str, Started]) -> None:
    alpha = three["alpha"]
    eventually(lambda: shows(status(alpha), HEALTHY), f"this screen: {HEALTHY}")
    for key in ("ada", "bob"):  # as on the page
        assert piped("-p", alpha.port, "store", "put", "carts", key, "1").code == 0
    assert piped("-p", alpha.port, "cast", "bravo", "greeter", "hello", '""').code == 0
    three["charlie"].signalled(signal.SIGKILL)
    eventually(lambda: shows(status(alpha), UNHEALTHY), f"this screen: {UNHEALTHY}")


def test_members_that_hang_are_named_in_time(three: dict[str, Started]) -> None:
    three["bravo"].process.send_signal(signal.SIGSTOP)
    three["charlie"].process.send_signal(signal.SIGSTOP)
    done = status(three["alpha"], "-t", "2")
    assert done.code == 1
    assert done.out.splitlines()[0].split()[:5] == ["fail", "members", "1", "of", "3"]
    assert all(re.search(rf"^ +{name}: ", done.out, re.MULTILINE) for name in ("bravo", "charlie"))
    assert "ok    actors" not in done.out
