"""A web worker closes its source while it still owns keys of a cache."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from clusterkit import CacheGroup, Node, web
from tests.conftest import eventually
from tests.integration.cache.cache_source import Source, owned, serving


@pytest.mark.parametrize("error", [OSError("the pool is closed"), KeyError("pool")], ids=repr)
async def test_a_worker_that_stops_without_a_signal_fails_no_read_of_another(error):
    source, values = Source(), []

    @asynccontextmanager
    async def with_cache(app):
        own = CacheGroup(app.state.node, "scores", source.load, negative_ttl=60)
        await eventually(lambda: serving("scores", node) == serving("scores", app.state.node) == 2)
        yield
        source.error = error
        await own.get_many([owned(own)])
        values.append(await scores.get(owned(own), timeout=30))

    async with Node("site") as node:
        scores = CacheGroup(node, "scores", Source(**{"*": 7}).load, owner_timeout=20)
        async with web.lifespan("site", app_lifespan=with_cache)(SimpleNamespace(state=SimpleNamespace())):
            pass
    assert values == [7]
    assert len(source.asked) == 2
