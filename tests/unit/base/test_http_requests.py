"""The checks of Host and Origin that the dashboard and the scheduler share."""

import pytest

from clusterkit.base.http_requests import host_name, is_own_host, is_own_origin


@pytest.mark.parametrize(
    "host", ["localhost:80", "LOCALHOST", "127.0.0.1:8000", "[::1]:80", "[fe80::1%25eth0]", "Shop:1"]
)
def test_addresses_localhost_and_listed_names_are_accepted(host: str) -> None:
    assert is_own_host(host_name(host), {"shop"})


@pytest.mark.parametrize("host", ["", "[", "other.example", "127.0.0.1.example", "127.0.0.1%.example", "shop.example"])
def test_other_hosts_are_refused(host: str) -> None:
    assert not is_own_host(host_name(host), {"shop"})


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({}, True),
        ({"sec-fetch-site": "same-origin", "origin": "http://LOCALHOST:8000"}, True),
        ({"origin": "https://shop:8443"}, True),
        ({"sec-fetch-site": "same-site"}, False),
        ({"sec-fetch-site": "cross-site", "origin": "http://localhost:8000"}, False),
        ({"origin": "http://localhost:8001"}, False),
        ({"origin": "http://localhost:8000/page"}, False),
        ({"origin": "localhost:8000"}, False),
        ({"origin": "null"}, False),
        ({"origin": "http://", "host": ""}, False),
    ],
)
def test_an_origin_must_be_the_host_or_a_listed_name(headers: dict[str, str], expected: bool) -> None:
    assert is_own_origin({"host": "localhost:8000"} | headers, {"shop"}) is expected
