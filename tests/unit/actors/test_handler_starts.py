"""The start of a handler is recorded, for its caller's errors and for `Node.inspect`."""

import asyncio

import pytest

from clusterkit import CallTimeout, GenServer, call
from clusterkit.testing import isolated

pytestmark = pytest.mark.simulation(seed=1)


class Sleeper(GenServer):
    @call
    async def serial(self) -> None:
        await asyncio.sleep(3)

    @call(concurrent=True)
    async def concurrent(self) -> None:
        await asyncio.sleep(3)


async def test_a_local_call_that_times_out_says_no_only_if_it_was_still_queued() -> None:
    async with isolated(Sleeper()) as ref:
        for executed in ("maybe", "no"):
            with pytest.raises(CallTimeout) as caught:
                await ref.with_(timeout=1).call(Sleeper.serial)
            assert caught.value.executed == executed


async def test_serial_and_concurrent_handlers_each_count_once() -> None:
    async with isolated(actor := Sleeper()) as ref:
        for count, method in enumerate([Sleeper.serial, Sleeper.concurrent], start=1):
            await ref.call(method)
            assert actor.node.inspect()[-1].handled == count
