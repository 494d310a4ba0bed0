"""Names, seeds and ports of nodes that know only their group."""

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.groups.group import FIRST_PORT, Group, node_name, with_port
from clusterkit.errors import AddressError, ConfigError, ListenError


@pytest.mark.parametrize(
    ("seed", "whole"),
    [
        ("10.0.0.2", "10.0.0.2:7022"),
        ("[fe80::1]", "[fe80::1]:7022"),
        ("chat", "dns+tcp://chat:7022"),
        ("10.0.0.2:7000", "10.0.0.2:7000"),
        ("a@10.0.0.2:7000", "a@10.0.0.2:7000"),
        ("dns+tcp://chat:7000", "dns+tcp://chat:7000"),
    ],
)
def test_seed_without_a_port_gets_the_default_port(seed: str, whole: str) -> None:
    assert with_port(seed) == whole


def test_names_are_valid_whatever_the_machine_is_called() -> None:
    for group, machine in (("chat", ""), ("g" * 64, "h" * 80), ("chat", "Größe #1.example"), ("chat", ".")):
        name = node_name(group, 12, machine)
        assert NodeId.parse(f"{name}@h:1").name == name
        assert name.endswith("-12")


def test_a_group_completes_its_seeds_and_checks_its_arguments() -> None:
    assert Group("chat", ["10.0.0.1", "chat.example:7000"]).seeds == ("10.0.0.1:7022", "chat.example:7000")
    with pytest.raises(ConfigError, match="group"):
        Group("my chat")
    with pytest.raises(AddressError, match="scheme"):
        Group("chat", ["http://x:1"])


async def test_the_first_free_port_is_taken() -> None:
    tried: list[int] = []

    async def listen(host: str, port: int) -> int:
        tried.append(port)
        if port in (FIRST_PORT, FIRST_PORT + 1):
            raise ListenError("taken")
        return port or 40_000

    assert await Group("chat").listen("127.0.0.1", listen) == 40_000
    assert await Group("chat", ["10.0.0.1"]).listen("10.0.0.2", listen) == FIRST_PORT + 2
    assert tried == [0, FIRST_PORT, FIRST_PORT + 1, FIRST_PORT + 2]


async def test_nodes_on_several_machines_need_a_cookie_of_their_own() -> None:
    with pytest.raises(ConfigError, match="CLUSTERKIT_COOKIE"):
        _ = Group("chat", ["10.0.0.1"]).cookie
