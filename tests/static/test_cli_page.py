"""The manual lists every current command, and shows example commands with their output."""

import re

from clusterkit.cli.ask.failure import ExitCode
from clusterkit.cli.table import TABLE
from docs.scripts.make_cli_page import COMMANDS, PAGE, REFERENCE, blocks_of, reference

TEXT = PAGE.read_text()
AGAIN = "make the page again: python -m docs.scripts.make_cli_page"


def test_the_table_of_commands_is_up_to_date() -> None:
    assert REFERENCE.findall(COMMANDS.read_text()) == [reference()], AGAIN


def test_the_table_has_every_command() -> None:
    listed = re.findall(r"^\| `([a-z]+)", reference(), re.MULTILINE)
    assert list(dict.fromkeys(listed)) == list(TABLE)


def test_every_example_command_is_followed_by_its_output() -> None:
    for block in blocks_of(TEXT):
        shown = TEXT[block.place]
        assert block.lines, shown
        for line in block.lines:
            printed = shown.partition(f"{line}\n")[2]
            assert printed, (line, AGAIN)
            assert not printed.startswith("$ "), (line, AGAIN)


def test_the_page_has_no_local_paths_escape_codes_or_tracebacks() -> None:
    for trace in ("\x1b", "/tmp/", "Traceback (", "internal error", "/root", "/venv"):
        assert trace not in TEXT


def test_every_exit_code_is_explained() -> None:
    assert re.findall(r"^\| (\d+) \|", COMMANDS.read_text(), re.MULTILINE) == [str(int(code)) for code in ExitCode]
