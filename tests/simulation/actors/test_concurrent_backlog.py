"""An actor that has concurrent handlers works through a backlog without searching it for each message."""

import pytest

from clusterkit import GenServer, call, cast
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=1)


class Counter(GenServer):
    count = 0

    @cast
    async def add(self) -> None:
        self.count += 1

    @call
    async def total(self) -> int:
        return self.count

    @call(concurrent=True)
    async def peek(self) -> int:
        return self.count


async def test_handlers_that_call_nobody_cause_no_search_for_calls_back(monkeypatch):
    searches, take_reentrant = [], Inbox.take_reentrant
    monkeypatch.setattr(Inbox, "take_reentrant", lambda self: searches.append(self.name) or take_reentrant(self))
    async with SimCluster(1) as sim:
        counter = (await sim["a"].start(Counter(), name="counter")).proxy
        for _ in range(100):
            await counter.add()
        assert await counter.total() == 100
        assert "counter" not in searches
