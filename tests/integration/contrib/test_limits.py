"""The storages for ``limits``."""

import asyncio
import time

import pytest
from limits import parse, strategies
from limits.aio import strategies as async_strategies
from limits.errors import StorageError
from limits.storage import storage_from_string

import clusterkit.contrib.limits  # noqa: F401
from clusterkit import ConfigError, NodeDown
from tests.support.nodes import QUICK

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("strategy", strategies.STRATEGIES)
async def test_a_limit_is_exact_for_blocking_and_async_callers(strategy, group, database):
    storage = storage_from_string(f"clusterkit://{group}?database={database}", config=QUICK)
    blocking, limit, user = strategies.STRATEGIES[strategy](storage), parse("20/hour"), "ü\n" * 1_000
    limiters = [
        async_strategies.STRATEGIES[strategy](storage_from_string(f"async+clusterkit://{group}", role=role))
        for role in ("member", "client")
    ]
    assert blocking.hit(limit, user, cost=5)
    assert (await limiters[1].get_window_stats(limit, user)).remaining == 15
    assert sum(await asyncio.gather(*(limiter.hit(limit, user) for limiter in limiters * 30))) == 15
    reset, remaining = blocking.get_window_stats(limit, user)
    assert (remaining, blocking.test(limit, user), blocking.test(limit, "other")) == (0, False, True)
    assert reset > time.time()
    await limiters[0].clear(limit, user)
    assert blocking.hit(limit, user, cost=20)
    assert storage.check()
    assert storage.reset() >= 1
    assert await limiters[0].hit(limit, user)


async def test_a_client_without_members_fails_and_says_so(group):
    storage = storage_from_string(f"clusterkit://{group}?role=client")
    wrapped = storage_from_string(f"async+clusterkit://{group}?role=client", wrap_exceptions=True)
    assert not storage.check()
    assert not await wrapped.check()
    with pytest.raises(NodeDown):
        storage.incr("k", 60)
    with pytest.raises(StorageError):
        await wrapped.incr("k", 60)


@pytest.mark.parametrize("rest", ["", "localhost:6379", "shop/0", "shop?db=1", "shop?role=server"])
def test_invalid_uris_are_refused(rest):
    with pytest.raises(ConfigError):
        storage_from_string(f"clusterkit://{rest}")
