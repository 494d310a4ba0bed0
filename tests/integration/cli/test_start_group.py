"""``clusterkit start`` runs a node of a group, and reads the variables as a program does."""

import asyncio
import os
import sys

import click
import pytest

from clusterkit import Node
from clusterkit.cli.ask.failure import Failure
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.commands.start import plan_of, start
from clusterkit.cli.run.node import make_node
from tests.conftest import COOKIE, eventually
from tests.integration.gossip.test_groups import folder

__all__ = ["folder"]


@pytest.fixture
def settings_of(monkeypatch):
    def read(line, **variables):
        for name, value in {"COOKIE": COOKIE, **variables}.items():
            monkeypatch.setenv(f"CLUSTERKIT_{name}", value)
        parent = click.Context(start, help_option_names=["-h", "--help"])  # the command remembers its help option
        with start.make_context("start", line.split(), parent=parent) as context:
            options = {name: value for name, value in context.params.items() if name != "app"}
            return make_node(plan_of(Settings(), options), [])._settings

    return read


def test_the_variables_of_a_group_mean_the_same_as_in_a_program(settings_of):
    variables = {"GROUP": "shop", "SEEDS": "web1,10.0.0.2", "LISTEN": "0.0.0.0", "ADVERTISE": "web2:8000"}
    found = settings_of("", **variables, STATE_DIR="/data", EXPECTED_MACHINES="3")
    in_program = Node()._settings
    for name in ("address", "seeds", "listen", "advertise", "state_dir", "cookie", "config"):
        assert getattr(found, name) == getattr(in_program, name)
    assert (found.config.expected_machines, found.config.auto_remove_after) == (3, 60)


def test_the_group_option_ignores_the_state_dir_of_an_address_variable(settings_of):
    found = settings_of("--group shop", ADDRESS="a@127.0.0.1:1", RING="demo", STATE_DIR="/data")
    assert (found.address, found.state_dir) == ("shop", None)


def test_an_address_argument_overrides_only_the_address_variable(settings_of):
    found = settings_of("b@127.0.0.1:2", ADDRESS="a@127.0.0.1:1", GROUP="shop", RING="demo", STATE_DIR="/data")
    assert (found.address, found.state_dir) == ("b@127.0.0.1:2", "/data")


@pytest.mark.parametrize(
    "line", ["", "a@127.0.0.1:0", "a@127.0.0.1:0 --group shop", "--group shop --ring x", "--group a@b"]
)
def test_invalid_option_combinations_exit_with_2(settings_of, line):
    with pytest.raises(Failure) as raised:
        settings_of(line)
    assert raised.value.exit_code == 2


async def test_the_command_joins_a_group_and_reports_an_unknown_variable(folder):
    environ = os.environ | {"CLUSTERKIT_COLOUR": "red"}
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
    async with Node("shop") as node, asyncio.timeout(90):
        words = ["-m", "clusterkit", "start", "--group", "shop"]
        process = await asyncio.create_subprocess_exec(sys.executable, *words, env=environ, **pipes)
        try:
            assert (await process.stdout.readline()).startswith(b"shop-2 listens on 127.0.0.1:")
            assert b"shop-1, shop-2" in await process.stdout.readline()
        finally:
            process.terminate()
            _, errors = await process.communicate()
        assert process.returncode == 0
        assert errors.startswith(b"warning: CLUSTERKIT_COLOUR is not used")
        await eventually(lambda: len(node.ring) == 1)
