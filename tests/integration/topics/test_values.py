"""`Subscription.values` on nodes, clients and their blocking forms."""

import asyncio

import pytest

from clusterkit import MessagesMissed, Node, connect, sync
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)


async def test_a_gap_raises_and_reading_continues_until_the_end():
    async with Node("shop", config=QUICK) as node, node.topic("news").subscribe(limit=2) as messages:
        values = messages.values()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(values), 0.01)
        for value in (1, 2, 3, None, 5):
            await node.topic("news").publish(value)
        with pytest.raises(MessagesMissed, match="'news'") as raised:
            await anext(values)
        assert raised.value.missed == 3
        messages.close()
        assert [value async for value in values] == [None, 5]


async def test_a_client_reads_values():
    async with Node("shop", config=QUICK) as node, connect("shop") as client, client.topic("news").subscribe() as news:
        await node.topic("news").publish({"pears": 2})
        assert await anext(news.values()) == {"pears": 2}


def test_blocking_code_reads_values():
    with sync.Node("shop", config=QUICK) as node, node.topic("news").subscribe(limit=2) as messages:
        for value in (1, None, 3):
            node.topic("news").publish(value)
        values = messages.values()
        with pytest.raises(MessagesMissed) as raised:
            next(values)
        assert (raised.value.missed, next(values), next(values)) == (1, None, 3)
