"""The admin client that the dashboard and the following commands share."""

import pytest

from clusterkit import Node
from clusterkit.errors import AuthFailed, NodeDown
from clusterkit.node.admin.reconnecting import ReconnectingClient

COOKIE = "the cookie of the reconnecting client"


async def test_the_client_connects_to_a_candidate_that_accepts_it_and_can_reconnect() -> None:
    client = ReconnectingClient()
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as a, Node("b@127.0.0.1:0", cookie=COOKIE) as b:
        to_a, to_b = ({"host": "127.0.0.1", "port": node.id.port, "cookie": COOKIE} for node in (a, b))
        refused = to_a | {"cookie": COOKIE.upper()}
        try:
            for candidates, name in (([refused, to_b], "b"), ([refused, to_a], "a")):
                await client.connect(candidates)
                assert (await client.call("ping"))["name"] == name
                assert client.candidate == candidates[-1]
            with pytest.raises(AuthFailed):
                await client.connect([refused])
            with pytest.raises(NodeDown):
                await client.call("ping")
        finally:
            await client.aclose()
