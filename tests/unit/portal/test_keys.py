"""The keys of a Portal, on a store of this process."""

from collections.abc import AsyncIterator

import pytest

from clusterkit.errors import ConfigError, Conflict
from clusterkit.portal.items import PortalItem
from clusterkit.portal.keys import StoreKeys
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Synced
from clusterkit.services.store.local import LocalStore


@pytest.fixture
async def store() -> AsyncIterator[LocalStore]:
    async with LocalStore() as opened:
        yield opened


async def test_a_key_is_written_read_and_deleted(store: LocalStore) -> None:
    keys = StoreKeys(store)
    assert await keys.get("ada") is None
    version = await keys.set("ada", "up", ttl=100)
    item = await keys.get("ada")
    assert item is not None
    assert item == PortalItem("ada", "up", version, item.ttl)
    assert item.ttl is not None
    assert 0 < item.ttl <= 100
    await keys.delete("ada", version=version)
    await keys.delete("ada")
    assert await keys.get("ada") is None


async def test_conflict_carries_the_current_item(store: LocalStore) -> None:
    keys = StoreKeys(store)
    version = await keys.set("ada", "1", version="")
    with pytest.raises(Conflict) as caught:
        await keys.set("ada", "2", version="")
    assert caught.value.current == PortalItem("ada", "1", version)
    with pytest.raises(Conflict) as caught:
        await keys.delete("bob", version=version)
    assert caught.value.current is None


async def test_values_are_text(store: LocalStore) -> None:
    keys = StoreKeys(store)
    with pytest.raises(ConfigError, match=r"a value is a str, not dict: .*json\.dumps"):
        await keys.set("ada", {"a": 1})  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="not valid Unicode text"):
        await keys.set("ada", "\ud800")
    await store.put("ada", {"été": [1, None]})
    item = await keys.get("ada")
    assert item is not None
    assert item.value == '{"été": [1, null]}'


async def test_watch_yields_existing_keys_and_then_changes(store: LocalStore) -> None:
    keys = StoreKeys(store)
    version = await keys.set("hosts/one", "up")
    await keys.set("workers/one", "up")
    async with keys.watch("hosts/") as changes:
        assert [await anext(changes), await anext(changes)] == [KeyPut("hosts/one", "up", version), Synced()]
        await keys.delete("hosts/one")
        async for change in changes:
            assert change == KeyDeleted("hosts/one")
            break
