"""What the back ends of release 0.2 stored stays readable. Never regenerate the sample."""

import asyncio
import gzip
from pathlib import Path

import pytest

from clusterkit.contrib.django import Cache
from clusterkit.contrib.limits import AsyncStorage

CENTURY = 100 * 365 * 86_400


@pytest.fixture(autouse=True)
def sample(tmp_path):
    packed = Path(__file__).with_name("samples") / "back_ends_1.sqlite.gz"
    (tmp_path / "shop.db").write_bytes(gzip.decompress(packed.read_bytes()))


@pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")
@pytest.mark.stored
async def test_cached_values_of_the_earlier_release_are_readable(group, database):
    values = {"count": 7, "session": {"user": "ada"}, "k" * 300: "long key", "large": bytes(1_100_000)}
    cache = Cache(group, {"OPTIONS": {"database": database}})
    assert await asyncio.to_thread(cache.get_many, values) == values


@pytest.mark.stored
async def test_rate_limits_of_the_earlier_release_are_readable(group, database):
    storage = AsyncStorage(f"async+clusterkit://{group}", database=database)
    assert await storage.get("k") == 3
    assert (await storage.get_moving_window("k", 10, CENTURY))[1] == 2
    assert (await storage.get_sliding_window("k", CENTURY // 2))[2] == 4
