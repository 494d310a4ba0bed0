"""Which host the node of a group announces, and which it listens on."""

import pytest

from clusterkit.core.gossip.groups import addresses as module
from clusterkit.core.gossip.groups.addresses import Addresses

DISCOVERED = "192.0.2.9"


async def towards_database() -> str:
    return DISCOVERED


@pytest.mark.parametrize(
    ("listen", "advertise", "announced", "bound"),
    [
        ("192.0.2.1", None, "192.0.2.1", "192.0.2.1"),
        ("[2001:db8::1]:7100", None, "2001:db8::1", "2001:db8::1"),
        ("192.0.2.1", "192.0.2.2", "192.0.2.2", "192.0.2.1"),
        ("0.0.0.0", None, DISCOVERED, "0.0.0.0"),
        (None, None, DISCOVERED, DISCOVERED),
    ],
)
async def test_advertise_comes_before_listen_and_listen_before_discovery(listen, advertise, announced, bound) -> None:
    addresses = Addresses((), listen, advertise, is_networked=True)
    assert await addresses.find_host(towards_database) == announced
    assert addresses.listen_host == bound


V4, V6 = "192.0.2.4", "2001:db8::6"


@pytest.mark.parametrize(
    ("listen", "seed", "database", "own_name", "outward", "announced"),
    [
        ("0.0.0.0", [V6, V4], "", [], [], V4),
        ("[::]", [V4, V6], "", [], [], V6),
        (None, [V6, V4], "", [], [], V6),
        ("0.0.0.0", [V6], "", [V4], [V4], V6),  # the members speak IPv6, so a relay must be in front
        ("0.0.0.0", [], V6, [V6, V4], [], V4),
        ("0.0.0.0", [], V6, [], [V4, V6], V4),
        ("[::]", [], V4, [V4], [V4, V6], V6),
        ("[::]", [], V4, [], [], V4),
        (None, [], V6, [V4], [V4], V6),
        (None, [], "", [], [V4, V6], V4),
        ("[::]", [], "", [], [], "::1"),
    ],
)
async def test_a_node_prefers_to_announce_the_family_that_it_listens_on(
    monkeypatch, *, listen, seed, database, own_name, outward, announced
) -> None:
    async def resolve(host, port):
        return [(address, port) for address in (own_name if host == "machine" else [host])]

    async def route_to_database():
        return database

    monkeypatch.setattr(module, "resolve", resolve)
    monkeypatch.setattr(module, "host_name", lambda: "machine")
    monkeypatch.setattr(module, "address_towards", lambda host, _: host)
    monkeypatch.setattr(module, "outward_address", lambda: outward[0] if outward else "")
    monkeypatch.setattr(module, "outward_ipv6_address", lambda: V6 if V6 in outward else "")
    seeds = [f"[{host}]:7022" if host == V6 else f"{host}:7022" for host in seed]
    assert await Addresses(seeds, listen, None, is_networked=True).find_host(route_to_database) == announced
