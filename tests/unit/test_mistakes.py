"""The messages for slips in a program."""

import inspect
from dataclasses import dataclass

import pytest

import clusterkit.sync
from clusterkit import Config, ConfigError, GenServer, Node, call, connect
from clusterkit.config import _NODE_ARGUMENTS
from clusterkit.services.store.limits import check_key
from clusterkit.testing import isolated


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
