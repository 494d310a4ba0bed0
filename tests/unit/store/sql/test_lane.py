"""How a lane reports the failure of a batch."""

import asyncio

import pytest

from clusterkit.errors import StoreError
from clusterkit.runtime import Tasks
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.lane import DatabaseLane


@pytest.mark.parametrize(
    ("cause", "reason"), [(KeyError("column"), "unusable"), (StoreError("no space left", reason="full"), "full")]
)
async def test_each_operation_of_a_failed_batch_gets_an_error_with_the_cause(cause: Exception, reason: str) -> None:
    async def run(_batch):
        raise cause

    tasks = Tasks("test")
    lane = DatabaseLane(run, str, tasks, 60)
    futures = [lane.add(KeyOperation("get", 0, key), 60) for key in ("ada", "bob")]
    errors = await asyncio.gather(*futures, return_exceptions=True)
    await tasks.aclose()
    lane.close()
    assert [(type(error), error.reason, error.__cause__) for error in errors] == [(StoreError, reason, cause)] * 2
    assert errors[0] is not errors[1]
