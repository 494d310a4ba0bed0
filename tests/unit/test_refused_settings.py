"""Settings that cannot be what their author meant are refused, and similar ones that can be are not."""

import base64
import json
import os
import random
import subprocess
import sys
from types import SimpleNamespace

import click
import pytest

from clusterkit import Config, ConfigError, Node, connect, sync
from clusterkit.base.system.logs import PROCESS_WARNINGS
from clusterkit.cli.ask.failure import Failure
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.transfer import find_token
from clusterkit.cli.commands.doctor import examine
from clusterkit.cli.commands.start import _is_global, _names
from clusterkit.cli.main import run
from clusterkit.cli.table import TABLE, load
from clusterkit.contrib.django.management.commands.clusterkit_worker import _UNKNOWN_TO_NODE
from clusterkit.node.settings.mistakes import check_cookies, meant_by
from clusterkit.node.settings.node import resolve_settings
from clusterkit.node.settings.variables import OF_NODES, Variables
from clusterkit.testing import ProcessCluster

COOKIE = "the cookie of all tests"
A = "a@127.0.0.1:0"
URL = "postgresql://app:s3cret@db/shop"
REFERENCES = [
    *("/run/secrets/cookie # prod", "$(cat /run/secrets/cookie) #prod", "/etc/shop/cookie:/etc/shop/cookie.next"),
    *("/etc/k8s/shop/key", "config/cookie2.txt", "file:///run/secrets/cookie"),
    *("/run/secrets/cookie", "/Users/ada/shop/cookie", "~/.config/shop/cookie", "./secrets/Cookie-1.txt"),
    *("secrets/prod/cookie", "production.cookie", '"/run/secrets/cookie"', "$(cat /etc/shop/cookie)"),
    *("${CLUSTER_SECRET_1}", "$THE_CLUSTER_SECRET", "$HOME/.shop/cookie", "`cat /etc/shop/cookie`"),
    *(
        "/etc/Shop2/Key.txt",
        "/run/secrets/Shop2",
        "$(THE_CLUSTER_SECRET)",
        "{{ cluster_secret }}",
        "${KEY:?is missing}",
    ),
]
MISREAD = [
    ("COOKIE", "/run/secrets/cookie", "CLUSTERKIT_COOKIE_FILE"),
    ("VOTERS", '"a,b,c"', "only the value"),
    ("VOTERS", '["a", "b", "c"]', "only the value"),
    ("VOTERS", "a,b,c # the voters", "own line"),
    ("ZONE", "${ZONE}", "only the value"),
    ("LOCAL_DIR", "run # sockets", "path that exists"),
    ("DATABASE", "sqlite:///shop.db # production", "own line"),
    ("DATABASE", "sqlite:///shop.db  #see docs/setup", "own line"),
    ("ENCRYPTON", "required", "to CLUSTERKIT_ENCRYPTION,"),
    ("DATABASE_URL", URL, "to CLUSTERKIT_DATABASE,"),
    ("DB", URL, "to CLUSTERKIT_DATABASE,"),
    ("SEED", "web1", "to CLUSTERKIT_SEEDS,"),
    ("COOKY", "s3cret", "to CLUSTERKIT_COOKIE,"),
    ("COOKIE_PATH", "/etc/cookie", "to CLUSTERKIT_COOKIE_FILE,"),
    ("CONFIG_FILE", "shop.toml", "to CLUSTERKIT_CONFIG,"),
]


@pytest.fixture(autouse=True)
def _as_in_a_new_process(tmp_path, monkeypatch):
    PROCESS_WARNINGS.reset()
    monkeypatch.setattr("clusterkit.node.settings.node._owners", {})
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.chdir(tmp_path)


def variables(**values):
    return {f"CLUSTERKIT_{name}": str(value) for name, value in values.items()}


def use_blocking_node(group):
    with sync.Node(group) as node:
        node.store("orders").get("17")


# -- every way in


@pytest.mark.parametrize("make", [Node, connect, sync.connect, use_blocking_node])
@pytest.mark.parametrize(("name", "value", "remedy"), MISREAD)
def test_a_mistake_is_refused_with_its_remedy(make, name, value, remedy, monkeypatch):
    monkeypatch.setenv(f"CLUSTERKIT_{name}", value)
    with pytest.raises(ConfigError, match=f"^CLUSTERKIT_{name} .*{remedy}") as raised:
        make("shop")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("words", ["start --group shop", f"start {A} --ring shop"])
@pytest.mark.parametrize(("name", "value", "remedy"), [*MISREAD, ("DATABASE", "", "unset it"), ("STATE_DIR", "d ", "")])
def test_a_command_starts_no_node_with_a_mistake(words, name, value, remedy, monkeypatch, capsys):
    if A in words and "COOK" in name != "COOKIE":
        remedy, name = "no cookie", ""
    elif A in words:
        monkeypatch.setenv("CLUSTERKIT_COOKIE", COOKIE)
    monkeypatch.setenv(f"CLUSTERKIT_{name}", value)
    assert run(words.split())[0] in (2, 5)
    errors = capsys.readouterr().err
    assert f"CLUSTERKIT_{name}" in errors
    assert remedy in errors


@pytest.mark.parametrize(("name", "value"), [("CLUSTERKIT_DATABASE", ""), ("CLUSTERKIT_DATABASE_URL", URL)])
def test_a_standalone_portal_does_not_fall_back_to_memory(name, value, monkeypatch, capsys):
    monkeypatch.setattr("clusterkit.cli.run.portal.run_alone", lambda *_, **__: 0)
    monkeypatch.setenv(name, value)
    assert run(["portal"])[0] == 2
    assert name in capsys.readouterr().err
    assert run(["portal", "--database", ""])[0] == 0


@pytest.mark.parametrize("command", ["ping", "jobs list"])
@pytest.mark.parametrize(
    ("name", "value", "is_refused"),
    [("COOKIE", "/run/secrets/cookie", True), ("CONTEX", "staging", True), ("DATABASE_URL", URL, False)],
)
def test_a_command_that_asks_refuses_only_what_it_needs(command, name, value, is_refused, monkeypatch, capsys):
    monkeypatch.setenv(f"CLUSTERKIT_{name}", value)
    code, _ = run(["--group", "absent", "--json", *command.split()])
    assert code == (2 if is_refused else 3)
    assert (f"CLUSTERKIT_{name}" in json.dumps(json.loads(capsys.readouterr().out))) is is_refused


@pytest.mark.parametrize(("name", "value", "remedy"), MISREAD)
def test_doctor_shows_each_mistake_among_its_findings(name, value, remedy, monkeypatch):
    monkeypatch.setenv(f"CLUSTERKIT_{name}", value)
    findings = examine(Settings(group="absent", timeout=60), variables(**{name: value}), None)
    [found] = [found for found in findings if found.check != "node" and f"CLUSTERKIT_{name} " in found.text]
    assert found.state == "fail"
    assert remedy in found.text + found.hint
    assert not [found for found in findings if "the check itself" in found.text]


# -- cookies


@pytest.mark.parametrize("cookie", REFERENCES)
def test_a_reference_is_no_cookie_and_is_never_shown(cookie):
    for attempt in (
        lambda: Node(A, environ=variables(COOKIE=cookie)),
        lambda: Node(A, cookie=cookie),
        lambda: connect("shop", cookie=[COOKIE, cookie]),
        lambda: Node(A, cookie=COOKIE).set_cookies([cookie, COOKIE]),
    ):
        with pytest.raises(ConfigError, match="write that text into a file") as raised:
            attempt()
        assert cookie not in str(raised.value)


async def test_a_cluster_that_runs_on_a_reference_can_put_it_into_a_file_and_rotate(tmp_path):
    old = "/run/secrets/shop/cookie"
    (file := tmp_path / "cookie").touch(0o600)
    file.write_text(old + "\n")
    async with Node(A, cookie=old.encode()) as running, Node("b@127.0.0.1:0", cookie=file) as upgraded:
        await running.ring.join("shop")
        await upgraded.ring.join("shop", [running.id.address])
        for cookies in ([old.encode(), COOKIE], [COOKIE, old.encode()], [COOKIE]):
            running.set_cookies(cookies)
            upgraded.set_cookies(cookies)
        assert len(upgraded.ring) == 2


def test_random_cookies_are_accepted():
    chance = random.Random(1)
    for form in (base64.b64encode, base64.urlsafe_b64encode, base64.b16encode):
        check_cookies("cookie", [form(chance.randbytes(size)).decode() for size in (24, 32) for _ in range(2_000)])
    check_cookies("cookie", ["/etc/" + "Ab1+" * 6 + "xyz", "/abc/" + "A" * 27, "$(" + "k3!x-_=" * 6 + "abcde)"])


def test_a_program_may_keep_the_path_in_the_variable_and_pass_it_on(tmp_path, caplog):
    (file := tmp_path / "cookie").touch(0o600)
    file.write_text("x" * 32)
    resolve_settings("shop", cookie=file, environ=variables(COOKIE=file))
    assert not caplog.messages


# -- names


@pytest.mark.parametrize(
    ("values", "arguments"),
    [
        ({"DATABASE_URL": URL}, {"database": URL}),
        ({"DATABASE_URL": URL}, {"database": ""}),
        ({"DATABASE_URL": URL, "DATABASE": URL}, {}),
        ({"COOKIE_PATH": "/etc/cookie", "COOKIE": COOKIE}, {}),
        ({"CALL_TIMOUT": 1}, {"config": Config(call_timeout=1)}),
        *(({name: "x"}, {}) for name in ("SOMETHING", "WORKERS", "HOSTS", "LOG_LEVEL", "VERSION", "ORDERS_DB")),
    ],
)
def test_an_unknown_variable_that_costs_no_setting_only_gets_a_warning(values, arguments, caplog):
    resolve_settings("shop", environ=variables(**values), **arguments)
    assert [message.split()[0] for message in caplog.messages] == [next(iter(variables(**values)))]


def test_the_variables_of_kubernetes_docker_and_agents_are_ignored(caplog):
    injected = variables(
        DATABASE_PORT="tcp://10.0.0.1:5432",
        DATABASE_SERVICE_HOST="10.0.0.1",
        DATABASE_PORT_5432_TCP_ADDR="10.0.0.1",
        DATABASE_NAME="/web/clusterkit-database",
        DATABASE_ENV_PGDATA="/data",
        NAME="/web/clusterkit",
        WORKER="resize-1",
        TEST_STORAGE="/tests",
    )
    resolve_settings("shop", environ=injected)
    assert not caplog.messages


@pytest.mark.parametrize("key", ["DATABASE", "database_url", "databse"])
def test_a_misspelt_key_in_the_settings_of_django_is_refused(key, monkeypatch):
    settings = SimpleNamespace(configured=True, CACHES={}, CLUSTERKIT={"group": "shop", "queues": [], key: URL})
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    with pytest.raises(ConfigError, match="rename it to 'database'"):
        use_blocking_node("shop")


async def test_a_process_cluster_ignores_the_variables_of_the_program(monkeypatch):
    for name in ("DATABASE_URL", "SEED"):
        monkeypatch.setenv(f"CLUSTERKIT_{name}", URL)
    async with ProcessCluster(1):
        pass


# -- values


def test_an_empty_database_variable_is_refused_unless_something_else_has_chosen(tmp_path):
    with pytest.raises(ConfigError, match="CLUSTERKIT_DATABASE is empty"):
        resolve_settings("shop", environ=variables(DATABASE=" "))
    assert resolve_settings("shop", database="", environ=variables(DATABASE="")).database is None
    (tmp_path / "node.toml").write_text('database = "sqlite:///shop.db"')
    assert resolve_settings("shop", environ=variables(DATABASE="", CONFIG="node.toml")).database is not None


@pytest.mark.parametrize("path", ["data ", "data\r", '"data"', "data # of the shop", "${DATA}"])
def test_a_path_with_stray_characters_is_refused_unless_it_exists(path, tmp_path):
    with pytest.raises(ConfigError, match="CLUSTERKIT_STATE_DIR"):
        resolve_settings("shop", environ=variables(STATE_DIR=path))
    assert resolve_settings("shop", state_dir="other", environ=variables(STATE_DIR=path)).state_dir == "other"
    (tmp_path / path).mkdir()
    assert resolve_settings("shop", environ=variables(STATE_DIR=path)).state_dir == path


def test_a_database_with_a_comment_is_refused_unless_it_exists(tmp_path):
    with pytest.raises(ConfigError, match="database="):
        resolve_settings("shop", database="sqlite:///a.db # b")
    (tmp_path / "a.db # b").touch()
    assert resolve_settings("shop", database="sqlite:///a.db # b").database.path.name == "a.db # b"


@pytest.mark.parametrize(
    ("name", "value"),
    [("DATABASE", "sqlite:////srv/Project #2/shop.db"), ("DATABASE", "sqlite:///a.db %23 b"), ("ZONE", "Ada's rack")],
)
def test_similar_values_are_accepted(name, value, caplog):
    resolve_settings("shop", environ=variables(**{name: value}))
    assert not caplog.messages


def test_seeds_without_a_ring_are_refused(tmp_path):
    (tmp_path / "node.toml").write_text('seed = ["h:1"]')
    for values in ({"SEEDS": "h:1"}, {"SEEDS": "h:1", "RING": ""}, {"CONFIG": "node.toml"}):
        with pytest.raises(ConfigError, match="set CLUSTERKIT_RING"):
            Node(A, cookie=COOKIE, environ=variables(**values))
    Node(A, cookie=COOKIE, environ=variables(CONFIG="node.toml", SEEDS=""))  # as a command does that joins by itself


# -- the file


@pytest.mark.parametrize("make", [Node, connect])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('databse = "sqlite:///shop.db"', "databse in .*unknown setting"),
        ('state_dir = "data"', "state_dir in .*state-dir"),
        ("[shop]\nmailbox = 1", "unknown setting"),
        pytest.param("#" * (1 << 20) + '\ndatabase = "sqlite:///shop.db"', "too large", id="large"),
    ],
)
def test_a_file_that_would_lose_a_setting_is_refused(make, text, expected, tmp_path, monkeypatch):
    (tmp_path / "node.toml").write_text(text)
    monkeypatch.setenv("CLUSTERKIT_CONFIG", "node.toml")
    with pytest.raises(ConfigError, match=expected):
        make("shop")


def test_a_program_can_share_the_file_of_every_command(tmp_path):
    names = {flag.removeprefix("--") for option in _UNKNOWN_TO_NODE for flag in option.flags}
    for top in map(load, TABLE):
        for command in top.commands.values() if isinstance(top, click.Group) else [top]:
            if any("--config" in option.opts for option in command.params):
                names |= {name for option in command.params if not _is_global(option) for name in _names(option)}
    (tmp_path / "node.toml").write_text("\n".join(f'{name} = ""' for name in names - {"seed", "cookie-file"}))
    Variables(variables(CONFIG="node.toml"))


@pytest.mark.parametrize("name", ["DB_PASSWORD", "JOIN_TIMEOUT", "CACHE_TIMEOUT", "READY_TIMEOUT", "CAL_TIMEOUT"])
def test_a_common_last_word_does_not_make_a_variable_a_misspelling(name):
    assert meant_by(name, OF_NODES) == ("CALL_TIMEOUT" if name == "CAL_TIMEOUT" else "")


@pytest.mark.parametrize("path", ["/srv/shop #prod", "/srv/$APP/shop"])
def test_a_short_comment_and_a_variable_inside_a_path_are_refused(path):
    with pytest.raises(ConfigError, match="CLUSTERKIT_STATE_DIR"):
        resolve_settings("shop", environ={"CLUSTERKIT_STATE_DIR": path})


def test_a_reference_is_no_token():
    with pytest.raises(Failure) as caught:
        find_token(None, {"CLUSTERKIT_HTTP_TOKEN": "/run/secrets/http-token"})
    assert "CLUSTERKIT_HTTP_TOKEN_FILE" in caught.value.hint


GIVEN_ONCE = """
import asyncio, os
from clusterkit import job, sync, web

def read():
    return sync.Node("shop").store("carts").get("ada")

@job(process="spawn", retries=0)
def read_in_a_child():
    return read()

async def main():
    async with web.lifespan("shop", database=os.environ.get("CLUSTERKIT_DATABASE_URL", ""))(None) as state:
        node = state["node"]
        await node.store("carts").put("ada", 3)
        node.jobs.work(read_in_a_child)
        print(await asyncio.to_thread(read), await (await node.jobs.enqueue(read_in_a_child)).result(60))

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("variable", [{"CLUSTERKIT_DATABASE_URL": "sqlite:///shop.db"}, {"CLUSTERKIT_DATABASE": ""}])
def test_the_argument_of_a_lifespan_also_counts_for_its_views_and_children(variable, tmp_path):
    (tmp_path / "shop.py").write_text(GIVEN_ONCE)
    environ = os.environ | variable | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}
    assert subprocess.check_output([sys.executable, "shop.py"], cwd=tmp_path, env=environ, timeout=90) == b"3 3\n"
