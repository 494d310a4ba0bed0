"""An error that is translated into one of ours keeps the original as its cause."""

import pytest
from msgpack import FormatError

import clusterkit
from clusterkit.core.values.payload import PayloadError, decode
from clusterkit.errors import ConfigError, NodeDown, NoQuorum
from clusterkit.jobs.model.cron import following
from clusterkit.node.client.stores import as_no_quorum
from clusterkit.testing.ports import hold_port


async def test_a_client_that_finds_no_member_keeps_the_error_of_the_connection() -> None:
    with hold_port() as unused, pytest.raises(NodeDown) as caught:
        await clusterkit.connect(f"127.0.0.1:{unused.getsockname()[1]}", cookie="the cookie of a missing member")
    assert isinstance(caught.value.__cause__, ConnectionRefusedError)


def test_a_store_of_a_client_keeps_the_failure_of_its_request() -> None:
    down = NodeDown("gone", reason="unreachable")
    with pytest.raises(NoQuorum) as caught, as_no_quorum():
        raise down
    assert caught.value.__cause__ is down


def test_an_unknown_time_zone_keeps_the_error_of_the_lookup() -> None:
    with pytest.raises(ConfigError) as caught:
        following("0 3 * * *", "Europe/Nowhere", 0.0)
    assert isinstance(caught.value.__cause__, KeyError)


def test_an_invalid_payload_keeps_the_error_of_the_parser() -> None:
    with pytest.raises(PayloadError) as caught:
        decode(b"\x91\xc1")
    assert isinstance(caught.value.__cause__, FormatError)
