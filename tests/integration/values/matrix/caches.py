"""The operations of caches, which only an async member has."""

import asyncio
import json
from contextlib import aclosing, asynccontextmanager

import httpx
import msgpack

from clusterkit import (
    CacheGroup,
    cache_app,
)
from tests.integration.values.matrix.cells import TIMEOUT, on_a_member
from tests.integration.values.matrix.forms import plain, same


@asynccontextmanager
async def groups(cell, loader, **options):
    """Yield a group that only reads, and the one that loads for it on the other member."""
    async with (
        aclosing(CacheGroup(cell.cluster.host, cell.key, loader, type=cell.app.kind, **options)) as owner,
        aclosing(
            CacheGroup(cell.via, cell.key, None, type=cell.app.kind, owns=False, owner_timeout=TIMEOUT, **options)
        ) as reader,
    ):
        await cell.until(lambda: not reader.is_owner("first"))
        yield reader, owner


@on_a_member
async def cache_get_fetch_many(cell):
    async with groups(cell, cell.app.load) as both:
        for group in both:
            same(await group.get("first", timeout=TIMEOUT), cell.first)
            same((await group.fetch("second", timeout=TIMEOUT)).value, cell.second)
            await group.invalidate("first")
            same(
                dict(await group.get_many(["first", "second"], timeout=TIMEOUT)),
                {"first": cell.first, "second": cell.second},
            )


@on_a_member
async def cache_hot_copy(cell):
    async with groups(cell, cell.app.load, hot_ttl=600, hot_fraction=0.5, hot_rate=1) as (reader, _):
        while not reader.stats.hot_hits:
            same(await reader.get("second", timeout=TIMEOUT), cell.second)


@on_a_member
async def cache_stale_value(cell):
    left = [cell.second]
    async with groups(cell, lambda _: left.pop(), ttl=0.01, stale_if_error=600) as (reader, owner):
        while not owner.stats.stale:
            same(await reader.get("second", timeout=TIMEOUT), cell.second)
            await asyncio.sleep(0.01)


@on_a_member
async def cache_http(cell):
    async with groups(cell, cell.app.load) as (reader, _):
        transport = httpx.ASGITransport(cache_app(reader, timeout=TIMEOUT))
        response = await transport.handle_async_request(httpx.Request("GET", "http://localhost/api?key=second"))
    assert response.status_code == 200
    readers = {"application/json": json.loads, "application/msgpack": msgpack.unpackb}
    read = readers.get(response.headers["content-type"], bytes.decode)
    same(read(await response.aread()), plain(cell.second, http=True))
