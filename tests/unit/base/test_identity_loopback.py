"""Which hosts can only be this machine."""

import pytest

from clusterkit.base.identity import is_loopback


@pytest.mark.parametrize(
    ("host", "expected"), [("127.0.1.1", True), ("localhost", True), ("web1", False), ("::", False)]
)
def test_only_loopback_addresses_and_localhost_are_loopback(host, expected):
    assert is_loopback(host) is expected
