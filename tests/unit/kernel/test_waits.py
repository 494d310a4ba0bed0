"""Only a short `asyncio.timeout` around a call lets a cycle of calls end by itself."""

import asyncio

import pytest

from clusterkit import GenServer, call
from clusterkit.core.kernel.waits import Waiting, waiting_of
from clusterkit.testing import isolated


class Sleeper(GenServer):
    @call
    async def sleep(self) -> None:
        await asyncio.sleep(2)


@pytest.mark.simulation(seed=1)
@pytest.mark.parametrize(("timeout", "expected"), [(None, Waiting.FIRMLY), (3, Waiting.LOOSELY), (60, Waiting.FIRMLY)])
async def test_only_a_short_timeout_block_loosens_a_wait(timeout: float | None, expected: Waiting) -> None:
    async def wait() -> None:
        async with asyncio.timeout(timeout):
            await ref.call(Sleeper.sleep)

    async with isolated(Sleeper()) as ref, asyncio.TaskGroup() as group:
        task = group.create_task(wait())
        await asyncio.sleep(1)
        assert waiting_of(task, call_timeout=5) is expected
