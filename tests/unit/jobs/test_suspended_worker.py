"""A worker whose machine was suspended has lost its lease: others took its slots of limits while it slept."""

import asyncio
import sys
import time
from unittest.mock import AsyncMock

import pytest

from clusterkit.errors import NoQuorum
from clusterkit.jobs.working.lease import WorkerLease

HOUR = 3_600.0


@pytest.mark.skipif(sys.platform != "linux", reason="the clocks of Linux")
@pytest.mark.parametrize("failure", [None, NoQuorum("the network is not back yet")])
async def test_a_lease_lapses_when_the_machine_wakes_up(
    monkeypatch: pytest.MonkeyPatch, failure: Exception | None
) -> None:
    store, lapsed, real = AsyncMock(), asyncio.Event(), time.clock_gettime
    lease = WorkerLease(store, "a/1", 600.0, lapsed.set)
    keeping = asyncio.create_task(lease.keep())
    await lease.valid.wait()
    assert lease.is_unbroken(0)

    # During a sleep CLOCK_MONOTONIC stands still, and CLOCK_BOOTTIME goes on.
    monkeypatch.setattr(time, "clock_gettime", lambda clock: real(clock) + HOUR * (clock == time.CLOCK_BOOTTIME))
    assert not lease.is_unbroken(0)
    store.put.side_effect = failure
    lease.publish()
    await asyncio.wait_for(lapsed.wait(), 30.0)
    assert (lease.lapses, lease.valid.is_set()) == (1, failure is None)
    keeping.cancel()
    await asyncio.wait([keeping])
