"""How the arguments of a node, its variables and its file of settings combine."""

from dataclasses import replace

import pytest

from clusterkit import Config, ConfigError, GenServer, Node
from clusterkit.base.system.logs import PROCESS_WARNINGS
from clusterkit.cli.main import cli
from clusterkit.cli.table import TABLE, load
from clusterkit.config import Timers
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.node.settings import node as node_module
from clusterkit.node.settings import variables as variables_module
from clusterkit.node.settings.node import resolve_settings
from clusterkit.testing import LocalCluster, ProcessCluster, isolated
from tests.certificates import Authority

COOKIE = "the cookie of all tests"
A, B = "a@10.0.0.1:7022", "b@10.0.0.1:7023"


@pytest.fixture(autouse=True)
def _as_in_a_new_process(monkeypatch):
    PROCESS_WARNINGS.reset()
    monkeypatch.setattr(node_module, "_owners", {})


def environ(**variables):
    return {f"CLUSTERKIT_{name}": str(value) for name, value in {"COOKIE": COOKIE, **variables}.items()}


def unused(caplog):
    """Return what the warnings name, without the prefix of the variables."""
    return sorted(message.partition(" is not used")[0].removeprefix("CLUSTERKIT_") for message in caplog.messages)


@pytest.mark.parametrize("address", [None, A])
def test_a_node_with_an_address_takes_every_variable(address, caplog):
    variables = environ(ADDRESS=A, LISTEN="0.0.0.0:7022", RING="shop", SEEDS="h:1, h:2", STATE_DIR="/data", MAILBOX=5)
    found = resolve_settings(address, environ=variables)
    assert (found.address, found.listen, found.ring, found.seeds) == (A, "0.0.0.0:7022", "shop", ("h:1", "h:2"))
    assert (found.state_dir, found.cookie, found.config) == ("/data", [COOKIE.encode()], Config(mailbox=5))
    assert not caplog.messages
    assert COOKIE not in repr(found)


@pytest.mark.parametrize("address", [None, "shop"])
def test_a_group_takes_every_variable(address, caplog):
    variables = environ(GROUP="shop", RING="shop", LISTEN="0.0.0.0", ADVERTISE="[::1]:80", SEEDS="web1", STATE_DIR="/d")
    found = resolve_settings(address, environ=variables)
    assert (found.address, found.is_group, found.ring, found.seeds) == ("shop", True, None, ("web1",))
    assert (found.listen, found.advertise, found.state_dir) == ("0.0.0.0", "[::1]:80", "/d")
    assert not caplog.messages


def test_arguments_override_variables_even_invalid_ones(caplog):
    variables = environ(LISTEN="?:?", SEEDS="@", STATE_DIR="/d", DATABASE="no", COOKIE="short", CALL_TIMEOUT="soon")
    arguments = {"listen": "h", "seeds": ["h:1"], "state_dir": "/mine", "cookie": COOKIE}
    found = resolve_settings("shop", **arguments, database="", config=Config(call_timeout=5.0), environ=variables)
    assert {name: getattr(found, name) for name in arguments} == arguments
    assert (found.database, found.config.call_timeout, caplog.messages) == (None, 5.0, [])


def test_fields_of_the_argument_and_of_variables_are_validated_together():
    variables = environ(PING_AFTER="20s", TIMERS_ASK=9, AUTO_REMOVE_AFTER="none", VOTERS="a,b,c")
    given = Config(cut_after=30, etcd="http://127.0.0.1:2379")
    expected = replace(given, ping_after=20, timers=Timers(ask=9), auto_remove_after=None)
    assert Node("shop", config=given, environ=variables).config == expected


@pytest.mark.parametrize(
    ("address", "variables", "expected"),
    [
        ("shop", {"RING": "other", "LISTEN": "0.0.0.0"}, ["LISTEN", "RING"]),
        (A, {"ADVERTISE": "h"}, ["ADVERTISE"]),
        (A, {"GROUP": "shop", "SEEDS": "h:1"}, ["SEEDS"]),
        (None, {"ADDRESS": A, "GROUP": "shop"}, ["GROUP"]),
        (A, {"COOKIE_FILE": "/missing", "ROLE": "client"}, ["COOKIE_FILE", "ROLE"]),
        (A, {"DATABASE": "sqlite:///shop.db", "EXPECTED_MACHINES": 3}, ["EXPECTED_MACHINES"]),
        (A, {"DEBUG": 1, "WORKERS": 4, "SEED": ""}, ["DEBUG", "WORKERS"]),
        (A, {"ROLE": "member", "HOST": "h", "TIMEOUT": 1, "LOCAL_DIR": "/d"}, []),
        (A, {"PORT": "tcp://h:1", "SERVICE_HOST": "h", "SERVICE_PORT_HTTP": 1, "PORT_7022_TCP_ADDR": "h"}, []),
        (A, {"SEEDS_PORT": "tcp://h:1", "SEEDS_SERVICE_PORT": 1, "SEEDS_PORT_1_UDP_PROTO": "udp"}, []),
    ],
)
def test_a_variable_that_cannot_apply_is_reported_once(address, variables, expected, caplog):
    for _ in range(2):
        resolve_settings(address, environ=environ(**variables))
    assert unused(caplog) == expected


def test_every_variable_of_the_command_line_is_known():
    commands = [cli, *map(load, TABLE)]
    assert {param.envvar for command in commands for param in command.params} - {None} <= variables_module.KNOWN


@pytest.mark.parametrize("second", [B, "shop", "a"])
def test_second_node_does_not_take_the_port_and_directory_of_the_named_node(second, caplog):
    variables = environ(ADDRESS=A, LISTEN="0.0.0.0:7022", STATE_DIR="/data", RING="demo", MAILBOX=5)
    found = resolve_settings(second, environ=variables)
    assert (found.listen, found.state_dir, found.ring, found.config.mailbox) == (None, None, None, 5)
    assert unused(caplog) == ["LISTEN", "RING", "STATE_DIR"]
    assert resolve_settings(environ=variables).state_dir == "/data"


def test_without_a_named_owner_the_first_name_keeps_the_directory(caplog):
    found = [resolve_settings(address, environ=environ(STATE_DIR="/data", RING="demo")) for address in (A, B, A)]
    assert [(each.state_dir, each.ring) for each in found] == [("/data", "demo"), (None, "demo"), ("/data", "demo")]
    assert unused(caplog) == ["STATE_DIR"]


def test_a_node_that_was_given_the_value_of_a_variable_owns_it():
    variables = environ(STATE_DIR="/data")
    resolve_settings("c@10.0.0.1:7024", state_dir="/other", environ=variables)
    resolve_settings(A, state_dir="/data", environ=variables)
    assert [resolve_settings(address, environ=variables).state_dir for address in (B, A)] == [None, "/data"]


@pytest.mark.parametrize(
    ("address", "name", "value"),
    [
        (None, "ADDRESS", "10.0.0.1"),
        (None, "GROUP", A),
        (A, "LISTEN", "0.0.0.0"),
        ("shop", "ADVERTISE", "h:99999"),
        ("shop", "SEEDS", "h:port"),
        (A, "RING", "two words"),
        (A, "DATABASE", "mysql://h/db"),
        (A, "COOKIE", "short"),
        (A, "DISCOVERY", "dns"),
        (A, "EXPECTED_MACHINES", "0"),
        (A, "CONFIG", "/missing.toml"),
    ],
)
def test_an_invalid_value_names_its_variable(address, name, value):
    with pytest.raises(ConfigError, match=f"CLUSTERKIT_{name}"):
        Node(address, environ=environ(**{name: value}))


def test_tls_needs_all_three_variables_and_tcp(tmp_path, caplog):
    variables = environ() | Authority().files(tmp_path, "a").environment
    assert resolve_settings(A, environ=variables).network.tls.names == {"a"}
    with pytest.raises(ConfigError, match="set CLUSTERKIT_TLS_KEY"):
        resolve_settings(A, environ=variables | {"CLUSTERKIT_TLS_KEY": ""})
    assert resolve_settings(A, network=TcpNetwork(), environ=variables).network.tls is None
    assert unused(caplog) == ["TLS_CA", "TLS_CERT", "TLS_KEY"]


def test_the_file_supplies_what_the_environment_does_not(tmp_path, caplog):
    (cookie := tmp_path / "cookie").write_text(f"{COOKIE} in a file\n")
    cookie.chmod(0o600)
    (file := tmp_path / "node.toml").write_text(
        f'address = "{A}"\nring = "demo"\nseed = ["h:1", "h:2"]\ncookie-file = ["{cookie}"]\napp = "shop:main"\n'
        'mailbox = 5\ncall-timeout = "1m"\n'
    )
    found = resolve_settings(environ={"CLUSTERKIT_CONFIG": str(file), "CLUSTERKIT_MAILBOX": "7"})
    assert (found.address, found.ring, found.seeds) == (A, "demo", ("h:1", "h:2"))
    assert (found.cookie, found.config) == ([f"{COOKIE} in a file".encode()], Config(mailbox=7, call_timeout=60))
    found = resolve_settings(environ=environ(CONFIG=file, GROUP="demo"))
    assert (found.address, found.cookie) == ("demo", [COOKIE.encode()])
    assert unused(caplog) == [f"app in CLUSTERKIT_CONFIG {file}"]


async def test_test_clusters_ignore_the_variables_of_a_developer(monkeypatch, tmp_path):
    variables = environ(RING="real", STATE_DIR=tmp_path / "state", LISTEN="127.0.0.1:1", TLS_CA="/missing", MAILBOX="?")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    async with LocalCluster(2) as local, ProcessCluster(1), isolated(GenServer()):
        assert all(node.ring.id != "real" for node in local.running)
    assert not (tmp_path / "state").exists()
