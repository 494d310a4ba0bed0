"""An agent's lease on the name of its host."""

import asyncio
import gc
from unittest.mock import AsyncMock

import pytest

from clusterkit.errors import Conflict
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler.lease import HostLease
from clusterkit.portal.scheduler.records import AgentHost
from clusterkit.services.store.local import LocalStore


async def test_a_lease_expires_while_the_machine_is_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    suspended, kill = 0.0, AsyncMock()
    monkeypatch.setattr("clusterkit.services.locks.lease_timer.waking_time", lambda: suspended)
    async with LocalStore() as store:
        lease = HostLease([StoreKeys(store)], "one", 600.0, "", AsyncMock(), kill)
        assert await lease.renew(AgentHost)
        former = lease.agent
        suspended = 600.0  # the loop's clock has not moved
        assert not lease.is_held
        assert await lease.renew(AgentHost)
        kill.assert_awaited_once()
        assert lease.agent != former


async def after_a_failure(own: AsyncMock, spare: AsyncMock) -> HostLease:
    lease = HostLease([own, spare], "one", 60.0, "", AsyncMock(), AsyncMock())
    own.set.side_effect = ConnectionError
    with pytest.raises(ConnectionError):
        await lease.renew(AgentHost)
    own.reset_mock()
    return lease


@pytest.mark.parametrize("healthy", [0, 1])
@pytest.mark.parametrize("hangs", [False, True])
async def test_after_a_failure_the_client_that_answers_stays_in_use(healthy: int, hangs: bool) -> None:
    async def answer(*_: object, **__: object) -> str:
        await asyncio.sleep(0.01)  # later than a refusal
        return "1"

    async def fail(*_: object, **__: object) -> str:
        if hangs:
            await asyncio.Event().wait()
        raise ConnectionError

    ways = AsyncMock(), AsyncMock()
    lease = await after_a_failure(*ways)
    good, bad = ways[healthy].set, ways[1 - healthy].set
    good.side_effect, bad.side_effect = answer, fail
    assert await lease.renew(AgentHost)
    assert await lease.renew(AgentHost)
    assert (good.call_count, bad.call_count) == (2, 1)


async def test_the_conflict_of_the_second_write_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def refuse(*_: object, **__: object) -> str:
        raise Conflict("the other write came first")

    own = AsyncMock()
    lease = await after_a_failure(own, AsyncMock())
    own.set.side_effect = refuse
    assert await lease.renew(AgentHost)
    await asyncio.sleep(0)
    gc.collect()  # asyncio logs an unread exception when its task is collected
    assert caplog.text == ""
