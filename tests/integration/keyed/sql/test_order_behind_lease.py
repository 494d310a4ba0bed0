"""Messages that wait for the lease of an actor by key keep their order, and later ones stop waiting with them."""

import asyncio

import pytest

from clusterkit import CallTimeout, GenServer, call, cast
from clusterkit.services.keyed.running.shared import SharedActivation
from tests.support.nodes import eventually

STARTED = []


class Log(GenServer):
    @call(concurrent=True, cancellable=True)
    async def add(self, number: int) -> None:
        STARTED.append(number)

    @cast
    async def put(self, number: int) -> None:
        STARTED.append(number)

    @call
    async def ring(self) -> None:
        self.set_alarm("bell", delay=0)

    async def handle_info(self, message: object) -> None: ...


class Reads:
    """Stands in for a class's lease, so that the test decides when each read of the database returns."""

    def __init__(self, lease, monkeypatch):
        self.is_valid = True
        self.waiting = []
        self.confirmations = 0
        monkeypatch.setattr(lease, "is_exclusive", lambda: self.is_valid)
        monkeypatch.setattr(lease, "confirm", self._confirm)

    async def _confirm(self):
        self.confirmations += 1
        if not self.is_valid:
            self.waiting.append(read := asyncio.get_running_loop().create_future())
            await read

    def answer(self, *, is_valid):
        self.is_valid = is_valid
        while self.waiting:
            if not (read := self.waiting.pop(0)).done():
                read.set_result(None)


@pytest.fixture
async def actor(make_storage, monkeypatch):
    [node] = await make_storage("sqlite").start()
    log = node.actors(Log)["ada"]
    await log.add(0)
    STARTED.clear()
    return node, log, Reads(node.actors.parts_of(Log).holder._lease, monkeypatch)


@pytest.mark.parametrize("reads_needed", [1, 3])
@pytest.mark.parametrize("with_casts", [False, True])
async def test_a_steady_stream_starts_in_order_and_stops_waiting(actor, reads_needed, with_casts):
    _, log, reads = actor
    reads.is_valid = False
    calls = []
    for number in range(300):
        send = log.put if with_casts and number == 5 else log.add
        calls.append(asyncio.create_task(send(number)))
        await asyncio.sleep(0)
        if number and number % 20 == 0:
            reads.answer(is_valid=number >= 20 * reads_needed)
    await asyncio.gather(*calls)
    assert list(range(300)) == STARTED
    assert reads.confirmations < 100  # the later calls have not asked


async def test_a_waiting_call_that_is_cancelled_or_times_out_holds_nothing_up(actor):
    node, log, reads = actor
    reads.is_valid = False
    with pytest.raises(CallTimeout):
        await node.actors(Log).with_(timeout=0.2)["ada"].add(1)
    await eventually(lambda: all(read.cancelled() for read in reads.waiting))

    reads.waiting.clear()
    cancelled = asyncio.create_task(log.add(2))
    await eventually(lambda: reads.waiting)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    reads.answer(is_valid=True)
    await log.add(3)
    assert STARTED == [3]


async def test_concurrent_calls_pass_an_alarm_that_waits_for_its_lock(actor, monkeypatch):
    _, log, _ = actor
    is_waiting, has_lock, wait_for_turn = asyncio.Event(), asyncio.Event(), SharedActivation._wait_for_turn

    async def wait_for_lock(activation):
        if activation.needs_lock:
            is_waiting.set()
            await has_lock.wait()
        await wait_for_turn(activation)

    monkeypatch.setattr(SharedActivation, "_wait_for_turn", wait_for_lock)
    await log.ring()
    await eventually(is_waiting.is_set)
    try:
        await log.add(1)
    finally:
        has_lock.set()
