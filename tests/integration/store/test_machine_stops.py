"""When all workers of a machine stop, the holder of their directory hands its replicas straight to the other machines."""

import asyncio

import pytest

from clusterkit.store.replication import handover
from tests.integration.support.group_workers import (
    TIMEOUT,
    Workers,
    continuous_writes,
    holds_directory,
    wait_until_replicated,
)
from tests.support.nodes import eventually


@pytest.fixture
async def workers(tmp_path, monkeypatch):
    monkeypatch.setattr(handover, "_SIBLING_DELAY", TIMEOUT)
    workers = Workers(tmp_path, monkeypatch)
    yield workers
    await workers.aclose()


async def test_the_directory_does_not_pass_to_a_worker_that_begins_to_close_a_moment_later(workers):
    holder, sibling, survivor = [await workers.on(machine, drain_timeout=10 * TIMEOUT) for machine in "aab"]
    async with continuous_writes(survivor):
        await wait_until_replicated(survivor)
        assert holds_directory(holder)
        member = holder.store.backend.service.member
        closing = asyncio.create_task(holder.aclose())
        await eventually(lambda: holder.ring.state_directory.is_leaving)
        await asyncio.sleep(0.1)
        await asyncio.gather(closing, sibling.aclose())
        assert not member.machine.duties
