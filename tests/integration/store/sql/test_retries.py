"""A store that retries applies a write once on every kind of storage."""

import pytest

from clusterkit import ConfigError, NoQuorum, sync
from tests.integration.support.web_servers import isolate_group


def lose_replies(backend, count):
    """Let the next writes succeed, and report that they have failed."""
    do, left = backend.do, [count]

    async def lossy(operation, timeout=None):
        outcome = await do(operation, timeout)
        if operation.kind == "put" and left[0]:
            left[0] -= 1
            raise NoQuorum("no reply", executed="maybe", request=operation.request)
        return outcome

    backend.do = lossy


async def test_a_write_is_applied_once_although_its_replies_are_lost(storage):
    [node] = await storage.start(1)
    store = node.store("numbers").with_(retry=2)
    lose_replies(node.store.backend, 2)
    version = await store.put("n", 1, version="")
    assert (await store.item("n")).version == version
    lose_replies(node.store.backend, 2)
    assert await store.update("n", lambda number: 10 * number) == 10
    lose_replies(node.store.backend, 3)
    with pytest.raises(NoQuorum) as raised:
        await store.increment("n")
    assert await store.increment("n", retry=raised.value) == await store.get("n") == 11


def test_a_blocking_store_retries(tmp_path, monkeypatch):
    async def lose_two(member):
        lose_replies(member.store.backend, 2)

    isolate_group(tmp_path, monkeypatch)
    with sync.Node("shop", database=f"sqlite:///{tmp_path}/shop.db") as node:
        store = node.store("numbers")
        node.run(lose_two)
        with pytest.raises(NoQuorum):
            store.with_(timeout=60).increment("n")
        assert store.with_(retry=1).with_(timeout=60).increment("n") == store.get("n") == 2
        with pytest.raises(ConfigError, match="retry is -1"):
            store.with_(retry=-1)
