"""A child that dies, fails, hangs or is removed is replaced, and its parent logs why."""

import asyncio
import re
import time
from functools import partial

import pytest

from clusterkit import CallError, NodeDown
from clusterkit.node.child_start import TICK
from tests.integration.node.children.child_app import Worker, fail_while, serve, serve_with_endless_thread
from tests.integration.node.children.family import WAIT, failures, is_running, names, process_of, worker_on
from tests.support.nodes import eventually

pytestmark = pytest.mark.slow


async def replacement(node, children, former):
    """Wait until the only child is another than ``former`` and offers its service, and return it."""
    await eventually(lambda: children.nodes not in ([], [former]), WAIT)
    [child] = children.nodes
    await eventually(lambda: child in node.ring.alive and node.services.offers("workers"))
    return child


@pytest.mark.parametrize("kind", ["group", "address"])
async def test_a_killed_child_is_replaced_and_only_its_setup_runs_again(node, start_node, caplog, kind):
    parent = node if kind == "group" else await start_node("a")
    children = await parent.start_processes(serve, 1)
    [first] = children.nodes
    process = await process_of(parent, first)
    await parent.start_on(first, Worker, name="extra")

    process.kill()
    second = await replacement(parent, children, first)
    assert second.name == first.name
    assert names(parent) == {parent.id.name, first.name}
    assert await parent.services.pool(Worker, "workers").call(Worker.pid) != process.pid
    with pytest.raises(CallError, match="extra"):
        await parent.ref(Worker, "extra", on=second).call(Worker.pid)
    [failure] = failures(caplog)
    assert f"{first.name} was killed by signal 9" in failure.getMessage()


async def test_a_child_is_replaced_when_its_linked_actor_fails(node, caplog):
    children = await node.start_processes(serve, 1)
    [first] = children.nodes
    process = await process_of(node, first)
    await worker_on(node, first).cast(Worker.crash)
    await replacement(node, children, first)
    assert not is_running(process)
    [failure] = failures(caplog)
    assert "weights" in failure.getMessage()


async def test_a_hung_child_is_killed_after_stall_timeout(node, caplog, tmp_path):
    children = await node.start_processes(serve, 1, stall_timeout=4)
    [first] = children.nodes
    process = await process_of(node, first)
    with pytest.raises(NodeDown) as caught:
        await worker_on(node, first).call(Worker.hang, str(tmp_path / "began"))
    assert caught.value.executed == "maybe"
    await replacement(node, children, first)
    assert not is_running(process)
    assert "stall_timeout" in failures(caplog)[0].getMessage()


async def test_neither_an_idle_child_nor_a_pause_of_the_parent_counts_as_a_stall(node, caplog):
    children = await node.start_processes(serve, 1, stall_timeout=4)
    process = await process_of(node, children.nodes[0])
    await asyncio.sleep(6)

    process.suspend()  # both pause, as when a machine sleeps
    time.sleep(6)
    await asyncio.sleep(0.1)
    process.resume()
    assert await node.services.pool(Worker, "workers").call(Worker.pid) == process.pid
    assert not failures(caplog)


async def test_a_replacement_that_fails_is_tried_again_ever_more_slowly(start_node, caplog, tmp_path):
    parent, broken = await start_node("a"), tmp_path / "broken"
    children = await parent.start_processes(partial(fail_while, path=str(broken)), 1)
    [first] = children.nodes
    broken.touch()
    (await process_of(parent, first)).kill()
    await eventually(lambda: len(failures(caplog)) >= 3, WAIT)
    assert children.nodes == []

    broken.unlink()
    await replacement(parent, children, first)
    logged = failures(caplog)[:3]
    assert [re.search(r"in ([\d.]+) s", record.getMessage())[1] for record in logged] == ["0.1", "0.2", "0.4"]
    assert logged[1].exc_info[0] is LookupError


async def test_the_delay_does_not_grow_for_children_that_have_answered_calls(node, caplog):
    children = await node.start_processes(serve, 1)
    [child] = children.nodes
    for _ in range(3):
        process = await process_of(node, child)
        await asyncio.sleep(2 * TICK)  # a pulse tells the parent
        await process_of(node, child)
        process.kill()
        child = await replacement(node, children, child)
    assert [re.search(r"in ([\d.]+) s", record.getMessage())[1] for record in failures(caplog)] == ["0.1"] * 3


async def test_a_thread_that_never_ends_does_not_keep_a_failed_child_from_being_replaced(node, caplog):
    children = await node.start_processes(serve_with_endless_thread, 1)
    [first] = children.nodes
    await worker_on(node, first).cast(Worker.crash)
    await replacement(node, children, first)
    assert "weights" in failures(caplog)[0].getMessage()


async def test_a_child_that_was_removed_from_the_ring_ends_and_is_replaced(start_node, caplog):
    parent = await start_node("a")
    children = await parent.start_processes(serve, 1)
    [first] = children.nodes
    process = await process_of(parent, first)
    await parent.ring.remove(first)
    await eventually(lambda: failures(caplog), WAIT)
    await replacement(parent, children, first)
    assert not is_running(process)
    assert "no longer in its ring" in failures(caplog)[0].getMessage()


async def test_children_end_with_their_nursery_and_are_replaced(node, caplog):
    children = await node.start_processes(serve, 1)
    [first] = children.nodes
    process = await process_of(node, first)
    process.parent().kill()
    second = await replacement(node, children, first)
    assert not is_running(process)
    assert (await process_of(node, second)).pid != process.pid
    assert len(failures(caplog)) == 1
