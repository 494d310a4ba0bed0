"""The budget for the handlers of a child, on whole nodes. The handlers block the child with `Families._compute`."""

import asyncio

import pytest

from clusterkit import CallTimeout, GenServer, Mailbox, call, cast
from clusterkit.runtime import now
from tests.simulation.gossip.families import Families

pytestmark = pytest.mark.simulation


class Worker(GenServer):
    def __init__(self, log):
        self.log = log

    @call(timeout=1000)
    async def work(self, seconds: float, label: int = 0) -> None:
        self.log.append((label, self.node.kernel.budget.clock()))
        self.node.compute(seconds)

    @call(timeout=1000)
    async def rest(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @call
    async def work_later(self, seconds: float, times: int) -> None:
        for _ in range(times):
            self.continue_with(seconds)

    async def handle_continue(self, seconds: float) -> None:
        await self.work(seconds)

    @cast
    async def note(self, seconds: float) -> None:
        await self.work(seconds)


class WorkerWithTasks(Worker):
    @call(timeout=1000, concurrent=True)
    async def work_beside(self, seconds: float, label: int) -> None:
        await self.work(seconds, label)

    @call(timeout=1000, concurrent=True, cancellable=True)
    async def work_if_wanted(self, seconds: float, label: int) -> None:
        await self.work(seconds, label)


class NarrowWorker(Worker):
    mailbox = Mailbox(limit=5)


class SlowStarter(Worker):
    async def init(self) -> None:
        await self.work(1)


async def nothing(_node):
    pass


@pytest.fixture
async def sim():
    async with Families(nothing) as sim:
        await sim.start("a")
        await sim.start_children("a", 1)
        await sim.settle(strict=True)
        yield sim


async def start(sim, actor, name="worker"):
    await sim.run("a.1", sim["a.1"].start(actor, name=name))
    return sim["a"].ref(type(actor), name, on=sim["a.1"].id)


def gaps(log):
    return [later - earlier for (_, earlier), (_, later) in zip(log, log[1:], strict=False)]  # noqa: RUF007


@pytest.mark.parametrize("kind", [Worker, WorkerWithTasks])
@pytest.mark.parametrize(("seconds", "rest"), [(3, 0.03), (100, 0.25)])
async def test_the_loop_rests_after_a_long_handler(sim, kind, seconds, rest):
    worker = await start(sim, kind(log := []))
    await asyncio.gather(*(worker.call(Worker.work, seconds) for _ in range(3)))
    assert gaps(log) == pytest.approx([seconds + rest] * 2, abs=0.002)


@pytest.mark.parametrize(("earlier", "rest"), [(0.05, 0), (0.2, 0.0028)])
async def test_short_blocks_add_up_to_a_rest(sim, earlier, rest):
    worker = await start(sim, Worker(log := []))
    await worker.call(Worker.work, earlier)
    await asyncio.sleep(1)
    await asyncio.gather(*(worker.call(Worker.work, 0.1) for _ in range(2)))
    assert gaps(log)[-1] == pytest.approx(0.1 + rest, abs=0.0005)


async def test_the_time_for_which_handlers_await_costs_nothing(sim):
    worker = await start(sim, Worker([]))
    began = now()
    await asyncio.gather(*(worker.call(Worker.rest, 10) for _ in range(5)))
    assert now() - began == pytest.approx(50, abs=0.02)


async def test_short_handlers_of_many_actors_start_a_whole_budget_at_a_time(sim):
    log = []
    workers = [await start(sim, Worker(log), f"worker-{number}") for number in range(300)]
    await asyncio.gather(*(worker.call(Worker.work, 0.01) for worker in workers))
    assert 8 <= sum(gap > 0.011 for gap in gaps(log)) <= 12


async def test_a_backlog_of_one_actor_does_not_keep_another_waiting(sim):
    busy, other = await start(sim, Worker(log := []), "busy"), await start(sim, Worker(log), "other")
    backlog = asyncio.gather(*(busy.call(Worker.work, 0.1) for _ in range(50)))
    await asyncio.sleep(0.25)
    await other.call(Worker.work, 0, label=1)
    await backlog
    assert [label for label, _ in log].index(1) <= 9


async def test_concurrent_handlers_start_in_their_order(sim):
    worker = await start(sim, WorkerWithTasks(log := []))
    calls = []
    for label in range(100):
        calls.append(asyncio.create_task(worker.call(WorkerWithTasks.work_beside, 0.02, label)))
        await asyncio.sleep(0.003)
    await asyncio.gather(*calls)
    assert [label for label, _ in log] == list(range(100))


async def test_a_handler_that_is_cancelled_in_the_line_does_not_start_or_hold_up_the_rest(sim):
    worker = await start(sim, WorkerWithTasks(log := []))
    outcomes = await asyncio.gather(
        *(worker.call(WorkerWithTasks.work_if_wanted, 1, label) for label in range(3)),
        worker.with_(timeout=1.5).call(WorkerWithTasks.work_if_wanted, 1, 3),
        worker.call(WorkerWithTasks.work_if_wanted, 1, 4),
        return_exceptions=True,
    )
    assert isinstance(outcomes[3], CallTimeout)
    assert [label for label, _ in log] == [0, 1, 2, 4]


async def test_continuations_count(sim):
    worker = await start(sim, Worker(log := []))
    await worker.call(Worker.work_later, 1, 3)
    await asyncio.sleep(4)
    assert gaps(log) == pytest.approx([1.01] * 2, abs=0.002)


async def test_init_counts(sim):
    async def start_all(node):
        await asyncio.gather(*(node.start(SlowStarter(log)) for _ in range(3)))

    log = []
    await sim.run("a.1", start_all(sim["a.1"]))
    assert gaps(log) == pytest.approx([1.01] * 2, abs=0.002)


async def test_a_local_burst_waits_for_an_actor_in_the_line(sim):
    await start(sim, NarrowWorker(log := []))

    async def send(worker):
        for _ in range(50):
            await worker.cast(Worker.note, 0.1)
        await worker.call(Worker.rest, 0)

    await sim.run("a.1", send(sim["a.1"].ref(Worker, "worker")))
    assert len(log) == 50


async def test_an_actor_that_keeps_up_with_a_burst_of_calls_refuses_none(sim):
    worker = await start(sim, NarrowWorker(log := []))
    await asyncio.gather(*(worker.call(Worker.work, 0.001) for _ in range(200)))
    assert len(log) == 200


async def test_a_large_message_that_is_stuck_lengthens_no_rest(sim):
    worker = await start(sim, Worker(log := []))
    await sim.start_child("a.2")
    await sim.settle(strict=True)
    sending = sim["a.2"].kernel.call(worker.address, "work", (bytes(50 << 20),), {}, 8)
    stuck = asyncio.create_task(sim.run("a.2", sending))
    while not sim["a.1"].kernel.is_transferring():
        await asyncio.sleep(0.0001)
    sim.pause("a.2")
    await asyncio.sleep(2)
    await asyncio.gather(*(worker.call(Worker.work, 3) for _ in range(3)))
    assert gaps(log) == pytest.approx([3.03] * 2, abs=0.002)
    sim.resume("a.2")
    with pytest.raises(CallTimeout):
        await stuck


async def test_a_burst_of_calls_is_not_refused_because_another_actor_computes(sim):
    busy, narrow = await start(sim, Worker([]), "busy"), await start(sim, NarrowWorker(log := []), "narrow")
    backlog = asyncio.gather(*(busy.call(Worker.work, 1) for _ in range(2)))
    await asyncio.sleep(0.5)
    await asyncio.gather(backlog, *(narrow.call(Worker.work, 0.0001) for _ in range(200)))
    assert len(log) == 200


@pytest.mark.parametrize(("seconds", "most"), [(1, 6), (0.01, 31)])
async def test_a_slow_actor_keeps_its_limit_while_another_actor_computes(sim, seconds, most):
    busy, narrow = await start(sim, Worker([]), "busy"), await start(sim, NarrowWorker(log := []), "narrow")
    backlog = asyncio.gather(*(busy.call(Worker.work, 1) for _ in range(2)))
    await asyncio.sleep(0.5)
    await asyncio.gather(backlog, *(narrow.call(Worker.work, seconds) for _ in range(200)), return_exceptions=True)
    assert len(log) <= most


class Forwarder(Worker):
    @cast
    async def forward_later(self) -> None:
        self.node.compute(0.3)
        self.continue_with(None)

    async def handle_continue(self, _argument: None) -> None:
        await self.forward()

    @cast
    async def forward(self) -> None:
        self.node.compute(0.3)
        await self.node.ref(Worker, "sink").cast(Worker.note, 0)


class ForwarderWithTasks(Forwarder, WorkerWithTasks):
    pass


@pytest.mark.parametrize("kind", [Forwarder, ForwarderWithTasks])
@pytest.mark.parametrize("continues", [False, True])
async def test_a_close_waits_for_the_work_in_the_line_before_it_stops_any_actor(sim, kind, continues):
    forwarders = [await start(sim, kind([]), f"forwarder-{number}") for number in range(4)]
    await start(sim, Worker(log := []), "sink")  # the first to stop
    for forwarder in forwarders:
        await forwarder.cast(Forwarder.forward_later if continues else Forwarder.forward)
    await asyncio.sleep(0.01)
    await sim.run("a.1", sim["a.1"].aclose())
    assert len(log) == 4
