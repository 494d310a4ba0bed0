"""Settings that are accepted, but probably mean something else; and the messages for two slips in a program."""

import base64
import inspect
import json
import random
import sys
from contextlib import AbstractContextManager
from dataclasses import dataclass

import pytest

import clusterkit.sync
from clusterkit import Config, ConfigError, GenServer, Node, call, connect
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.commands.doctor import examine
from clusterkit.cli.main import run
from clusterkit.config import _NODE_ARGUMENTS
from clusterkit.settings import mistakes
from clusterkit.settings.node import resolve_settings
from clusterkit.store.limits import check_key
from clusterkit.system.logs import PROCESS_WARNINGS
from clusterkit.testing import SimCluster, isolated, simulate

REFERENCES = [
    *("/run/secrets/cookie", "/Users/ada/shop/cookie", "~/.config/shop/cookie", "./secrets/Cookie-1.txt"),
    *("secrets/prod/cookie", "production.cookie", '"/run/secrets/cookie"', "$(cat /etc/shop/cookie)"),
    *("${CLUSTER_SECRET_1}", "$THE_CLUSTER_SECRET", "$HOME/.shop/cookie", "`cat /etc/shop/cookie`"),
]
MISREAD = [
    ("COOKIE", "/run/secrets/cookie", "CLUSTERKIT_COOKIE_FILE"),
    ("VOTERS", '"a,b,c"', "without quotes"),
    ("VOTERS", "'a','b','c'", "without quotes"),
    ("VOTERS", '["a", "b", "c"]', "without quotes"),
    ("VOTERS", "a,b,c # the voters", "own line"),
    ("ZONE", '"eu-1"', "without quotes"),
    ("LOCAL_DIR", "run # sockets", "move any data"),
    ("DATABASE", "sqlite:///shop.db # production", "own line"),
    ("DATABASE", "sqlite:///shop.db  #see docs/setup", "own line"),
    ("ENCRYPTON", "required", "CLUSTERKIT_ENCRYPTION?"),
]


@pytest.fixture(autouse=True)
def _as_in_a_new_process():
    PROCESS_WARNINGS.reset()


@pytest.mark.parametrize("cookie", REFERENCES)
def test_a_reference_stays_the_cookie_and_is_never_shown(cookie, caplog):
    assert resolve_settings("shop", cookie=cookie, environ={}).cookie == cookie
    assert resolve_settings("shop", environ={"CLUSTERKIT_COOKIE": cookie}).cookie == [cookie.encode()]
    assert [message.partition(" looks")[0] for message in caplog.messages] == [
        "the argument cookie=",
        "CLUSTERKIT_COOKIE",
    ]
    assert cookie not in caplog.text


def test_random_cookies_get_no_warning():
    chance = random.Random(1)
    for form in (base64.b64encode, base64.urlsafe_b64encode, base64.b16encode):
        assert not [found for _ in range(5_000) for found in mistakes.of_cookie(form(chance.randbytes(32)).decode())]
    assert not [*mistakes.of_cookie("/abc/" + "A" * 38 + "=")]


def test_a_program_may_keep_the_path_in_the_variable_and_pass_it_on(tmp_path, caplog):
    (file := tmp_path / "cookie").touch(0o600)
    file.write_text("x" * 32)
    resolve_settings("shop", cookie=file, environ={"CLUSTERKIT_COOKIE": str(file)})
    assert not caplog.messages


@pytest.mark.parametrize("way", ["node", "client", "config", "ping", "jobs list"])
@pytest.mark.parametrize(("name", "value", "remedy"), MISREAD)
def test_each_mistake_gets_one_warning_with_its_remedy(way, name, value, remedy, monkeypatch, caplog, capsys):
    monkeypatch.setenv(f"CLUSTERKIT_{name}", value)
    for _ in range(2):
        if way in ("node", "client"):
            (Node if way == "node" else connect)("shop")
        else:
            run(["--group", "absent", "--json", *way.split()])
            assert "ok" in json.loads(capsys.readouterr().out)
    [warning] = caplog.messages
    assert warning.startswith(f"CLUSTERKIT_{name} ")
    assert remedy in warning


@pytest.mark.parametrize(("name", "value", "remedy"), MISREAD)
def test_doctor_shows_each_mistake_among_its_findings(name, value, remedy, monkeypatch, caplog):
    monkeypatch.setenv(f"CLUSTERKIT_{name}", value)
    findings = examine(Settings(group="absent", timeout=60), {f"CLUSTERKIT_{name}": value}, None)
    assert [found.state for found in findings if f"CLUSTERKIT_{name} " in found.text and remedy in found.hint] == [
        "warn"
    ]
    assert not caplog.messages


@pytest.mark.parametrize(
    ("name", "value"),
    [("DATABASE", "sqlite:////srv/Project #2/shop.db"), ("DATABASE", "sqlite:///a.db %23 b"), ("ZONE", "Ada's rack")],
)
def test_similar_values_get_no_warning(name, value, caplog):
    resolve_settings("shop", environ={f"CLUSTERKIT_{name}": value})
    assert not caplog.messages


def test_a_comment_stays_in_the_name_of_a_database_that_an_argument_gives(caplog):
    assert resolve_settings("shop", database="sqlite:///a.db # b", environ={}).database.path.name == "a.db # b"
    assert "database=" in caplog.text


# -- slips in a program


@pytest.mark.parametrize("make", [Node, connect, clusterkit.sync.connect, clusterkit.sync.Node])
@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("encryption", r"Config\(encryption="),
        ("call_timout", "call_timeout"),
        ("seed", "'seeds'"),
        ("cookie_file", "cookie=Path"),
    ],
)
def test_an_unknown_keyword_gets_the_nearest_name(make, name, advice):
    with pytest.raises(ConfigError if make is clusterkit.sync.Node else TypeError, match=advice):
        make("shop", **{name: 1})


def test_a_misspelt_field_gets_the_nearest_name_and_a_subclass_keeps_its_own():
    @dataclass(frozen=True, kw_only=True)
    class Own(Config):
        call_timout: int = 1

    with pytest.raises(TypeError, match="Did you mean 'call_timeout'"):
        Config(call_timout=3)
    with pytest.raises(TypeError, match="'xyzzy'$"):
        Config(xyzzy=3)
    assert Own(call_timout=3).call_timout == 3


@pytest.mark.parametrize("name", inspect.signature(Node).parameters)
def test_config_sends_an_argument_of_the_node_to_the_node(name):
    with pytest.raises(TypeError, match=rf"unexpected keyword argument '{name}'.* Node\({name}=") as raised:
        Config(**{name: "a secret"})
    assert raised.type is TypeError
    assert "a secret" not in str(raised.value)


def test_config_sends_only_the_arguments_of_the_node_there():
    assert tuple(inspect.signature(Node).parameters) == _NODE_ARGUMENTS


def test_a_plain_with_names_both_remedies_but_libraries_still_see_no_context_manager():
    # Later versions of Python report the missing `__exit__` themselves.
    remedies = r"async with.*clusterkit\.sync" if sys.version_info < (3, 14) else "async with"

    async def main():
        async with SimCluster(1) as sim:
            for block in (Node("shop"), connect("shop"), sim["a"].lock("x"), type("Own", (Node,), {})("shop")):
                with pytest.raises(TypeError, match=remedies), block:
                    pass
                assert not hasattr(block, "__enter__")
                assert all(hasattr(type(block), name) for name in dir(type(block)))
                assert not isinstance(block, AbstractContextManager)

    simulate(main)


def test_a_mixin_still_makes_a_node_a_context_manager():
    class Blocking:
        def __enter__(self):
            return self

        def __exit__(self, *_):
            pass

    with (node := type("Own", (Node, Blocking), {})("shop")) as entered:
        assert entered is node


def test_a_key_that_is_a_number_is_told_to_convert():
    with pytest.raises(ConfigError, match=r"str\(key\)"):
        check_key(7)
    with pytest.raises(ConfigError, match="b'a'$"):
        check_key(b"a")


async def test_a_handler_that_was_added_to_a_finished_class_is_not_asked_for_its_decorator():
    class Cart(GenServer):
        pass

    @call
    async def total(self) -> int:
        return 7

    Cart.total = total
    async with isolated(Cart()) as cart:
        with pytest.raises(Exception, match="define the class again"):
            await cart.call(Cart.total)
