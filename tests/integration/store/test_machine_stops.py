"""When all workers of a machine stop, their replicas stay in the directory, or go straight to the other machines."""

import asyncio

import pytest

from clusterkit import GenServer, NoQuorum, call
from clusterkit.services.store.replication import handover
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
    settings = {"drain_timeout": 10 * TIMEOUT, "leave_on_close": True}
    holder, sibling, survivor = [await workers.on(machine, **settings) for machine in "aab"]
    async with continuous_writes(survivor):
        await wait_until_replicated(survivor)
        assert holds_directory(holder)
        member = holder.store.backend.service.member
        closing = asyncio.create_task(holder.aclose())
        await eventually(lambda: holder.ring.state_directory.is_leaving)
        await asyncio.sleep(0.1)
        await asyncio.gather(closing, sibling.aclose())
        assert not member.machine.duties


async def test_a_holder_that_has_left_the_ring_advises_joining(workers):
    holder, sibling = await workers.on("a", call_timeout=2), await workers.on("a")
    await sibling.store("carts").put("ada", 1)
    await holder.ring.leave()
    await eventually(lambda: holds_directory(sibling))
    with pytest.raises(NoQuorum, match="this node is no longer in the ring"):
        await holder.store("carts").get("ada")


async def test_a_reload_leaves_no_member_down(workers):
    old = [await workers.on("a") for _ in range(2)]
    await old[0].store("carts").put("ada", 1)
    new = await workers.on("a")
    await asyncio.gather(*(node.aclose() for node in old))
    await eventually(lambda: len(new.ring) == 1)
    assert await new.store("carts").get("ada") == 1


async def test_a_worker_leaves_if_its_successor_starts_while_its_actors_stop(workers):
    stopping, has_successor = asyncio.Event(), asyncio.Event()

    class Slow(GenServer):
        async def terminate(self, reason):
            stopping.set()
            await has_successor.wait()

    old = await workers.on("a")
    await old.store("carts").put("ada", 1)
    await old.start(Slow())
    closing = asyncio.create_task(old.aclose())
    await stopping.wait()
    new = await workers.on("a")
    await eventually(old.ring.state_directory.leave)
    assert len(new.ring) == 2
    has_successor.set()
    await closing
    await eventually(lambda: len(new.ring) == 1)
    assert await new.store("carts").get("ada") == 1


@pytest.mark.slow
async def test_machines_whose_workers_stop_in_turn_keep_their_replicas(workers):
    machines = {name: [await workers.on(name) for _ in range(2)] for name in "abc"}
    await machines["a"][0].store("carts").put("ada", 1)
    await wait_until_replicated(machines["a"][0])
    for nodes in machines.values():
        await asyncio.gather(*(node.aclose() for node in nodes))
    first, _ = [await workers.on(name) for name in "ab"]
    assert await first.store("carts").get("ada") == 1


class Cart(GenServer):
    items: int = 0

    @call
    async def add(self) -> int:
        self.items += 1
        return self.items


@pytest.mark.slow
@pytest.mark.parametrize("leave", [None, False])
async def test_a_worker_without_a_directory_still_saves_when_all_stop_together(workers, leave):
    holder, slowest = await workers.node(), await workers.node(None, call_timeout=5)
    await holder.store("carts").put("ada", 1)
    await slowest.store("carts").put("ada", 2)

    async def put_late():
        with slowest.delay_close():
            await slowest.wait_closing()
            await asyncio.sleep(2)
            await slowest.store("carts").put("ada", 3)

    await asyncio.gather(put_late(), slowest.aclose(), holder.aclose(leave=leave))
    assert await (await workers.node()).store("carts").get("ada") == 3


@pytest.mark.slow
@pytest.mark.parametrize(("machines", "slowest"), [("aaa", 0), ("aaa", 2), ("aabbcc", 0), ("aabbcc", 1)])
async def test_the_slowest_worker_still_saves_when_all_stop_together(workers, machines, slowest):
    nodes = [await workers.on(machine) for machine in machines]
    carts = [node.actors(Cart) for node in nodes][slowest]
    await carts["ada"].add()
    await wait_until_replicated(nodes[0])

    async def add_late():
        with nodes[slowest].delay_close():
            await nodes[slowest].wait_closing()
            await asyncio.sleep(2)
            await carts["ada"].add()

    await asyncio.gather(add_late(), *(node.aclose() for node in nodes))
    first, *_ = [await workers.on(machine) for machine in dict.fromkeys(machines)]
    assert await first.actors(Cart)["ada"].add() == 3
