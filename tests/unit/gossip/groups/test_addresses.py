"""Which host the node of a group announces, and which it listens on."""

import pytest

from clusterkit.gossip.groups.addresses import Addresses

DISCOVERED = "192.0.2.9"


async def towards_database() -> str:
    return DISCOVERED


@pytest.mark.parametrize(
    ("listen", "advertise", "announced", "bound"),
    [
        ("192.0.2.1", None, "192.0.2.1", "192.0.2.1"),
        ("[2001:db8::1]:7100", None, "2001:db8::1", "2001:db8::1"),
        ("192.0.2.1", "192.0.2.2", "192.0.2.2", "192.0.2.1"),
        ("[::]", None, DISCOVERED, "::"),
        (None, None, DISCOVERED, DISCOVERED),
    ],
)
async def test_advertise_comes_before_listen_and_listen_before_discovery(listen, advertise, announced, bound) -> None:
    addresses = Addresses((), listen, advertise, is_networked=True)
    assert await addresses.find_host(towards_database) == announced
    assert addresses.listen_host == bound
