"""An unreadable stored value raises an error that names its key, and does not affect other keys."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest

from clusterkit import KeyPut, LocalStore, ValueUnreadable, message
from clusterkit.core.values import message_types
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


async def check(store: Any) -> None:
    @message(name="tests.Quota")
    @dataclass
    class Quota:
        limit: int

    for key, value in {"a": 1, "b": Quota(3), "c": 3}.items():
        await store.put(key, value)
    del message_types._types["tests.Quota"]

    async def listed(items: AsyncIterator[tuple[str, Any]]) -> list[str]:
        return [key async for key, _ in items]

    reads = (
        store.get("b"),
        store.item("b"),
        store.update("b", str),
        store.put("b", 2, version=""),
        listed(store.items()),
    )
    for read in reads:
        with pytest.raises(ValueUnreadable, match="'b'") as caught:
            await read
        assert caught.value.key == "b"
    assert await listed(store.items(after=caught.value.key)) == ["c"]
    async with store.watch() as changes:
        seen = []
        for _ in range(3):
            try:
                seen.append((await anext(changes)).key)
            except ValueUnreadable as error:
                seen.append(f"not {error.key}")
        assert sorted(seen) == ["a", "c", "not b"]
        await anext(changes)
        version = await store.put("b", 2)
        assert await anext(changes) == KeyPut("b", 2, version)


async def test_an_unreadable_value_in_a_ring_store_affects_only_its_key() -> None:
    async with SimCluster(3) as sim:
        await check(sim["a"].store("quotas"))


async def test_an_unreadable_value_in_a_local_store_affects_only_its_key() -> None:
    async with LocalStore() as store:
        await check(store)
