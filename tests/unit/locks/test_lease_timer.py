"""The timer that all leases share, and what each of its users does when its machine wakes up from a suspension."""

import asyncio
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import pytest

from clusterkit.jobs.working.lease import WorkerLease
from clusterkit.runtime import Tasks, now, wait_for_event
from clusterkit.services.locks.lease_timer import LeaseTimer
from clusterkit.services.locks.session import LockSession
from tests.support.registers import MemoryRegisters

DAY = 86_400.0  # so long that no renewal is due during a test


@pytest.fixture
def suspend(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that advances the machine's clock, while the loop's clock stands still."""
    suspensions: list[float] = []
    monkeypatch.setattr("clusterkit.services.locks.lease_timer.waking_time", lambda: sum(suspensions))
    monkeypatch.setattr("clusterkit.services.locks.lease_timer._TICK", 0.01)
    return suspensions.append


@pytest.mark.simulation
async def test_a_lease_expires_after_its_share_counted_from_the_last_request() -> None:
    expiries: list[float] = []
    timer, start = LeaseTimer(0.5, lambda: expiries.append(now())), now()
    assert not timer.is_valid
    timer.extend(start, 10.0)
    await asyncio.sleep(4.0)
    timer.extend(start + 3.0, 10.0)
    await asyncio.sleep(60.0)
    timer.check()
    assert expiries == [pytest.approx(start + 8.0)]
    assert not timer.is_valid


@pytest.mark.simulation
async def test_a_stopped_timer_reports_nothing() -> None:
    timer = LeaseTimer(0.5, on_expiry := Mock())
    timer.extend(timer.clock(), 10.0)
    timer.stop()
    await asyncio.sleep(60.0)
    timer.check()
    on_expiry.assert_not_called()


async def test_a_renewal_after_a_suspension_reports_the_gap(suspend: Callable[[float], None]) -> None:
    timer = LeaseTimer(0.5, on_expiry := Mock())
    timer.extend(timer.clock(), DAY)
    suspend(DAY)
    timer.extend(timer.clock(), DAY)
    on_expiry.assert_called_once()
    assert timer.is_valid
    timer.stop()


async def test_a_renewal_that_was_sent_before_a_suspension_does_not_count(suspend: Callable[[float], None]) -> None:
    timer = LeaseTimer(0.5, on_expiry := Mock())
    sent = timer.clock()
    suspend(DAY)
    timer.extend(sent, DAY)
    on_expiry.assert_called_once()
    assert not timer.is_valid


async def test_a_lock_session_ends_after_a_suspension_before_its_next_renewal(suspend: Callable[[float], None]) -> None:
    tasks, ended = Tasks("test"), asyncio.Event()
    session = LockSession("a", MemoryRegisters(), DAY, lambda _: ended.set())
    await session.begin(tasks)
    suspend(DAY)
    assert await wait_for_event(ended, 60.0)
    assert "could not renew its lease" in session.lost
    await tasks.aclose()


async def test_the_lease_of_a_worker_lapses_after_a_suspension_before_its_next_renewal(
    suspend: Callable[[float], None],
) -> None:
    lapsed = asyncio.Event()
    lease = WorkerLease(AsyncMock(), "a/1", DAY, lapsed.set)
    await lease.renew()
    suspend(DAY)
    assert await wait_for_event(lapsed, 60.0)
    assert (lease.lapses, lease.valid.is_set()) == (1, False)
