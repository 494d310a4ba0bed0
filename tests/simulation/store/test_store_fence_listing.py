"""`Backend.fences` lists the highest token of each lock once, wherever its pages end."""

import pytest

from clusterkit.services.store.routing import pages
from clusterkit.testing import SimCluster, simulate


@pytest.mark.slow
@pytest.mark.parametrize("page_keys", [1, 3, 1_000])
def test_each_fence_is_listed_once_with_its_highest_token(monkeypatch, page_keys):
    monkeypatch.setattr(pages, "PAGE_KEYS", page_keys)

    async def main():
        async with SimCluster(3) as cluster:
            node = cluster["a"]
            for token in range(1, 21):
                for store, lock in [("carts", "a"), ("carts", "b"), ("orders", "a")]:
                    await node.store(store).put(f"key{token}", 0, fence=(lock, token))
            found, after = [], ""
            while some := await node.store.backend.fences(3, after):
                found, after = found + some, some[-1][0]
            return found

    assert simulate(main, seed=1) == [("carts\0a", 20), ("carts\0b", 20), ("orders\0a", 20)]
