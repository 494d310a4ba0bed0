"""The race between a connector and its spare."""

import asyncio
import gc
from types import SimpleNamespace
from unittest.mock import AsyncMock

from clusterkit.node.client.connector import Connector
from clusterkit.runtime import Tasks


async def test_the_late_error_of_a_lost_race_is_not_logged(caplog):
    may_fail = asyncio.Event()

    async def fail_late(*_, **__):
        await may_fail.wait()
        raise ConnectionError

    spare = SimpleNamespace(request=AsyncMock(), connection=SimpleNamespace(run="b"))
    own = SimpleNamespace(
        request=fail_late,
        connection=SimpleNamespace(run="a"),
        attempts=Tasks("client", logged=False),
        _members=["a", "b"],
        _spare=SimpleNamespace(avoid=lambda _: spare),
    )
    assert await Connector.quickest(own, "read") is spare
    may_fail.set()
    await asyncio.sleep(0.01)
    gc.collect()
    assert (len(own.attempts), caplog.messages) == (0, [])
