"""A ttl counts the time for which the machine sleeps."""

import asyncio
import sys
import time
from contextlib import AsyncExitStack

import pytest

from clusterkit import Config, LocalStore, Node, NoQuorum
from clusterkit.services.store.protocol.operations import SILENT, Outcome
from clusterkit.services.store.routing.router import StoreRouter
from tests.integration.support.web_servers import isolate_group

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the clocks of Linux")

HOUR, HUNG = 3_600.0, 60.0


@pytest.fixture
def sleep(monkeypatch, tmp_path):
    """Return a function that advances the clocks as a sleep does: CLOCK_MONOTONIC stands still."""
    isolate_group(tmp_path, monkeypatch)
    real, slept, advancing = time.clock_gettime, [], (time.CLOCK_BOOTTIME, time.CLOCK_REALTIME)
    monkeypatch.setattr(time, "clock_gettime", lambda clock: real(clock) + sum(slept) * (clock in advancing))
    return slept.append


async def open_store(stack, kind, path):
    if kind == "local":
        return await stack.enter_async_context(LocalStore(path))
    node = Node("shop", state_dir=path, config=Config(call_timeout=HUNG))
    return (await stack.enter_async_context(node)).store("sessions")


@pytest.mark.parametrize("is_on_disk", [False, True])
@pytest.mark.parametrize("kind", ["local", "replicated"])
async def test_a_value_expires_during_a_sleep(sleep, tmp_path, kind, is_on_disk):
    path = tmp_path / "state" if is_on_disk else None
    async with AsyncExitStack() as stack:
        store = await open_store(stack, kind, path)
        await store.put("short", 1, ttl=HOUR)
        await store.put("long", 1, ttl=10 * HOUR)
        async with store.watch(key="short") as changes, asyncio.timeout(HUNG / 2):
            await anext(changes), await anext(changes)
            sleep(8 * HOUR)
            assert (await anext(changes)).expired
        sleep(HOUR)
        await store.put("new", 1, ttl=HOUR)

        if is_on_disk:
            await stack.aclose()
            store = await open_store(stack, kind, path)
        for key in ("long", "new"):
            assert 0.9 * HOUR < (await store.item(key)).ttl <= HOUR
        assert await store.get("short") is None


async def test_a_sleep_does_not_make_a_forgotten_write_look_new(sleep, monkeypatch):
    async with AsyncExitStack() as stack:
        store = await open_store(stack, "replicated", None)
        await store.put("order", "new")
        replicas, send = store._backend.service.member.replicas, StoreRouter.send

        def lose_the_answer(router, operation, deadline, waiter):
            monkeypatch.setattr(StoreRouter, "send", send)
            replicas[operation.part].forgotten_at = store._backend.service.member.now()
            sleep(HOUR)
            asyncio.get_running_loop().call_soon(waiter.set_result, Outcome(SILENT))
            return True

        monkeypatch.setattr(StoreRouter, "send", lose_the_answer)
        with pytest.raises(NoQuorum, match="no longer remember"):
            await store.put("order", "pending")
        assert await store.get("order") == "new"
