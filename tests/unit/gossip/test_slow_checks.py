"""A health check that blocks the event loop for longer than its interval has failed."""

import asyncio

import pytest

from clusterkit.core.gossip import metadata


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_blocking_check_fails_until_it_is_quick_again(is_async, monkeypatch, caplog):
    elapsed, durations, results = [], iter([0, 3, 3]), asyncio.Queue()
    monkeypatch.setattr(metadata, "machine_time", lambda: sum(elapsed))

    def check():
        elapsed.append(next(durations, 0))
        return True

    async def async_check():
        return check()

    chosen = async_check if is_async else check
    watching = asyncio.create_task(metadata.watch_health(chosen, 0.001, results.put_nowait, "orders"))
    try:
        assert [await asyncio.wait_for(results.get(), 30) for _ in range(3)] == [True, False, True]
    finally:
        watching.cancel()
        await asyncio.wait([watching])
    assert sum("to_thread" in message for message in caplog.messages) == 1


async def test_the_warning_about_a_check_that_hangs_names_its_service_and_limit(caplog):
    results = asyncio.Queue()
    watching = asyncio.create_task(metadata.watch_health(asyncio.Event().wait, 0.001, results.put_nowait, "orders"))
    try:
        assert await asyncio.wait_for(results.get(), 30) is False
    finally:
        watching.cancel()
        await asyncio.wait([watching])
    assert "orders: it took longer than its interval of 0.001 s" in caplog.text
