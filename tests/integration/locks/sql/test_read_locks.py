"""Readers and writers of one lock on every backend, from members, clients and blocking code."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from clusterkit import LockTimeout, Node, UsageError, connect, sync
from tests.support.etcd import run_etcd
from tests.support.nodes import QUICK

PATIENT = replace(QUICK, lock_lease=600.0, call_timeout=60.0)
BACKENDS = [
    "file",
    "voters",
    "sqlite",
    *(pytest.param(name, marks=pytest.mark.slow) for name in ("postgresql", "etcd")),
]


async def is_admitted(cluster, *, shared):
    try:
        async with cluster.lock("prices", shared=shared, timeout=0):
            return True
    except LockTimeout:
        return False


async def a_writer_keeps_a_reader_out(one, other):
    async with one.lock("prices"):
        assert not await is_admitted(other, shared=True)


async def a_reader_gets_a_free_lock_and_gives_it_back(one, other):
    async with one.lock("prices", shared=True, timeout=0):
        assert await other.locks.state("prices") == "held"


async def a_reader_keeps_a_writer_out(one, other):
    async with one.lock("prices", shared=True):
        assert not await is_admitted(other, shared=False)


async def two_readers_hold_it_until_both_have_left(one, other):
    async with AsyncExitStack() as second:
        async with one.lock("prices", shared=True):
            await second.enter_async_context(other.lock("prices", shared=True, timeout=0))
            assert len((await one.locks.list())[0]["holders"]) == 2
        assert len((await one.locks.list())[0]["holders"]) == 1
        assert not await is_admitted(one, shared=False)


SCENARIOS = [
    a_writer_keeps_a_reader_out,
    a_reader_gets_a_free_lock_and_gives_it_back,
    a_reader_keeps_a_writer_out,
    two_readers_hold_it_until_both_have_left,
]


@pytest.fixture(params=BACKENDS)
async def users(request, make_storage, tmp_path):
    """Two members with one backend, and a client."""
    async with AsyncExitStack() as stack:
        kind, config = request.param, PATIENT
        if kind == "voters":
            config = replace(config, voters=["shop-1", "shop-2", "shop-3"])
        elif kind == "etcd":
            config = replace(config, etcd=await stack.enter_async_context(run_etcd(tmp_path)))
        storage = make_storage({"file": "memory", "etcd": "memory", "voters": "disk"}.get(kind, kind))
        stack.push_async_callback(storage.stop)
        nodes = await storage.start(3 if kind == "voters" else 2, config=config)
        async with nodes[0].lock("ready"):  # voters may need a moment to find each other
            pass
        yield nodes[0], nodes[1], await stack.enter_async_context(connect("shop", config=PATIENT))


async def test_a_lock_admits_many_readers_or_one_writer(users):
    a, b, client = users
    for one, other in [(a, b), (client, a), (b, client)]:
        for scenario in SCENARIOS:
            await scenario(one, other)
            assert await other.locks.state("prices") == "free", scenario.__name__


async def test_blocking_readers_share_a_lock():
    def read():
        with (
            sync.connect("shop", config=PATIENT) as client,
            sync.Node("shop", config=PATIENT) as member,
            client.lock("prices", shared=True) as reader,
            member.lock("prices", shared=True, timeout=0),
        ):
            reader.check()
            with pytest.raises(UsageError, match="only writers"):
                _ = reader.token
            assert not asyncio.run_coroutine_threadsafe(is_admitted(node, shared=False), loop).result(60)

    loop = asyncio.get_running_loop()
    async with Node("shop", config=PATIENT) as node:
        await asyncio.to_thread(read)
        assert await is_admitted(node, shared=False)
