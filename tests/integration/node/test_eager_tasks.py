"""An eager task factory changes no behaviour: each task has its owner before it runs."""

import asyncio
from asyncio import eager_task_factory
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from clusterkit import Child, Down, GenServer, MemberUp, Supervisor, TimerFired, call, cast
from clusterkit.runtime import Tasks
from tests.conftest import NodeFactory, eventually


@pytest.fixture(autouse=True)
async def eager() -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    loop.set_task_factory(eager_task_factory)  # type: ignore[arg-type]
    yield
    loop.set_task_factory(None)


class Worker(GenServer):
    def __init__(self) -> None:
        self.seen: list[Any] = []

    async def init(self) -> None:
        self.create_task(self.work())
        self.send_after(0.001, "tick")

    async def work(self) -> None:
        self.seen.append("work")

    @call
    async def add(self, number: int) -> int:
        return number + 1

    @call(concurrent=True)
    async def slow(self) -> int:
        await asyncio.sleep(0.001)
        return self.defer(self.caller, self.add(1))

    @call(cancellable=True)
    async def hang(self) -> None:
        await asyncio.Event().wait()

    @cast
    async def crash(self) -> None:
        raise ValueError("boom")

    async def handle_info(self, info: Any) -> None:
        self.seen.append(info)


class App(Supervisor):
    intensity = 5

    def children(self) -> Sequence[Child[Any]]:
        return [Child(Worker, name="one"), Child(Worker, name="two")]


async def test_supervisors_start_their_children_and_restart_them(start_node: NodeFactory) -> None:
    node = await start_node("a")
    await node.start(App(), name="app")
    one = node.ref(Worker, "one")
    first = node.whereis("one")
    assert first is not None
    assert await one.call(Worker.add, 1) == 2
    async with node.monitor(first) as down:
        await one.cast(Worker.crash)
        assert (await down).reason == "ValueError: boom"
    assert await one.call(Worker.add, 1) == 2
    assert node.whereis("one") != first


async def test_task_based_features_work_across_nodes_with_eager_tasks(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    worker, watcher = Worker(), Worker()
    ref = await a.start(worker, name="worker")
    there = b.ref(Worker, "worker", on="a")
    assert await asyncio.gather(there.call(Worker.slow), ref.call(Worker.slow)) == [2, 2]  # type: ignore[comparison-overlap]
    with pytest.raises(TimeoutError):
        await there.with_(timeout=0.02).call(Worker.hang)
    assert await there.call(Worker.add, 1) == 2
    await b.start(watcher)
    watcher.monitor(there)
    await a.stop("worker")
    await eventually(lambda: any(isinstance(each, Down) for each in watcher.seen))
    assert "work" in worker.seen
    assert any(isinstance(each, TimerFired) for each in worker.seen)
    joined: list[str] = []

    async def note(event: MemberUp) -> None:
        joined.append(event.member.name)

    a.ring.on(MemberUp, note)
    await start_node("c", seeds=(a,))
    await eventually(lambda: joined == ["c"])


async def test_a_task_starts_only_after_registration_and_never_if_cancelled_first() -> None:
    tasks, begun = Tasks("a test"), list[str]()

    async def work(name: str) -> str:
        begun.append(name)
        return name

    task = tasks.spawn(work("first"), "first")
    assert begun == []
    assert task in tasks
    assert await task == "first"
    tasks.spawn(work("second"), "second").cancel()
    await tasks.aclose()
    assert begun == ["first"]
