"""Many deadlines, one timer."""

import asyncio

import pytest

from clusterkit.topics.timeouts import Timeouts

pytestmark = pytest.mark.simulation(seed=1)


class Thing:
    """Notes when it expires."""

    def __init__(self) -> None:
        self.at: float | None = None

    def expire(self) -> None:
        assert self.at is None
        self.at = asyncio.get_running_loop().time()


async def test_things_expire_at_their_deadlines_unless_they_are_discarded() -> None:
    loop = asyncio.get_running_loop()
    began, timeouts = loop.time(), Timeouts(loop)
    things = {seconds: Thing() for seconds in (5.0, 1.0, 3.0, 1.001, 9.0)}
    for seconds, thing in things.items():
        timeouts.add(thing, began + seconds)
    timeouts.discard(things[3.0])
    timeouts.discard(things[3.0])
    await asyncio.sleep(6.0)
    late = {seconds: thing.at - began - seconds for seconds, thing in things.items() if thing.at is not None}
    assert late.keys() == {5.0, 1.0, 1.001}
    assert all(0 <= each <= 0.011 for each in late.values())
    timeouts.close()
    await asyncio.sleep(6.0)
    assert things[9.0].at is None
