"""A command that a message suggests selects the cluster that the user has selected."""

import pytest

from clusterkit.base.commands import command_line, with_target
from clusterkit.cli.ask.failure import usage
from clusterkit.cli.commands.jobs import show_job
from clusterkit.cli.commands.status import show_status
from clusterkit.cli.main import run
from clusterkit.node.admin.status.health import judge

STAGING = ["--group", "staging"]


@pytest.mark.parametrize("command", ["remove NAME", "store recover --acknowledge", "-d NODE actors"])
def test_a_command_about_a_cluster_gets_the_options(command):
    assert with_target(f"run `clusterkit {command}`", STAGING) == f"run `clusterkit --group staging {command}`"
    assert with_target(f"run `clusterkit {command}`", []) == f"run `clusterkit {command}`"


@pytest.mark.parametrize("command", ["--group live ping", "-H HOST ping", "jobs --help", "context ls", "store ddl"])
def test_other_commands_stay(command):
    assert with_target(f"run `clusterkit {command}`", STAGING) == f"run `clusterkit {command}`"


def test_status_completes_and_never_cuts_the_commands_of_problems_and_remedies():
    why = f"{'slow ' * 40}; free it with `clusterkit actor kill Cart ada`"
    problem = {"node": "a", "what": "pay", "why": why, "count": 1, "ago": None, "harmless": False}
    row = {"name": "handlers", "state": "warn", "fine": "", "problems": [problem], "left_out": 0}
    member = {"host": "::1", "port": 1, "state": "alive", "since": 0.0, "ready": True, "version": "1", "why": ""}
    members = [member | {"name": "a", "rows": [row], "unreached": {}}, member | {"name": "b", "state": "down"}]
    shown = show_status(judge("shop", "a", members, options=STAGING))
    assert "`clusterkit --group staging actor kill Cart ada`" in shown
    assert "`clusterkit --group staging remove NAME`" in shown


def test_the_hint_of_a_failure_gets_the_options(monkeypatch, capsys):
    def refuse(*_):
        raise usage("it cannot remove itself", "use `clusterkit leave`, or see `clusterkit members`")

    monkeypatch.setattr("clusterkit.cli.ask.session.target_of", refuse)
    run([*STAGING, "-o", "table", "members"])
    assert "`clusterkit --group staging leave`" in capsys.readouterr().err
    run([*STAGING, "-d", "b", "-o", "table", "members"])
    shown = capsys.readouterr().err
    assert "`clusterkit --group staging -d b leave`, or see `clusterkit --group staging members`" in shown


def test_the_command_that_answers_a_job_gets_the_options():
    data = {"job": {"id": "order 7", "traceback": "", "awaited_values": ["approval"]}}
    assert "clusterkit --group staging jobs send 'order 7' approval JSON" in show_job(data, STAGING)


def test_a_command_has_no_control_characters():
    assert command_line(["topics", "it's\n!"]) == r"clusterkit topics $'it\047s\012\041'"
